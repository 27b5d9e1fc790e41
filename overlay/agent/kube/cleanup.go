package kube

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	overlaykube "github.com/cnikit/cnikit/overlay/kube"
)

// referenceSelector matches the agents of the reference network, which have the default prefix.
const referenceSelector = "app.kubernetes.io/name=cnikit"

func (c *Cluster) cleanupCommand() agent.Command {
	var own agents
	var wait time.Duration
	var secondary bool
	return agent.Command{
		Name:  "cleanup",
		About: "remove the annotations and conditions of this network from the cluster",
		Help: `
Waits until the agents' DaemonSet and pods are gone, then removes and prints this network's
annotations and conditions on all Nodes and Pods. It is safe to repeat. If the keys have the
prefix cnikit.io, it also waits for agents with the label ` + referenceSelector + ` in any
namespace, and a secondary agent leaves them alone. If agents remain after -wait, it fails and
removes nothing.`,
		Flags: func(f *flag.FlagSet) {
			secondary = cli.IsSecondary(f)
			cli.PathVar(f, &c.Kubeconfig, "kubeconfig", c.Kubeconfig, "kubeconfig `file` (default: the pod's service account)")
			f.StringVar(&own.namespace, "namespace", metav1.NamespaceSystem, "`name` of the agents' namespace")
			f.StringVar(&own.selector, "selector", c.AgentSelector, "label `selector` of the agents' DaemonSet and pods")
			f.DurationVar(&wait, "wait", 2*time.Minute, "fail if agents still exist after this `duration`")
		},
		Run: func(ctx context.Context, stdout io.Writer) error {
			if secondary && c.prefix().IsDefault() { // These keys are the pod network's.
				fmt.Fprintln(stdout, "nothing to do: this agent writes no annotations")
				return nil
			}
			if own.selector == "" {
				return cli.Invalid("-selector", "", "is empty, so running agents cannot be found",
					"set it to their label, such as app.kubernetes.io/name=mynet, or set Cluster.AgentSelector in the program")
			}

			cleaner, err := newCleaner(c, stdout)
			if err != nil {
				return err
			}
			return cleaner.run(ctx, own, wait)
		},
	}
}

// agents selects the DaemonSets and pods of a network.
type agents struct {
	namespace string // empty: all
	selector  string
}

// A cleaner removes the values that agents have written to the API.
type cleaner struct {
	api    *rest.RESTClient
	prefix kubewatch.Prefix
	out    io.Writer
}

func newCleaner(c *Cluster, out io.Writer) (cleaner, error) {
	if err := c.prefix().Validate(); err != nil {
		return cleaner{}, err
	}
	access, err := c.API()
	if err != nil {
		return cleaner{}, err
	}

	config := rest.CopyConfig(access.Config)
	config.ContentConfig = rest.ContentConfig{} // JSON, whatever the program prefers
	scheme := runtime.NewScheme()
	metav1.AddToGroupVersion(scheme, corev1.SchemeGroupVersion) // to decode the errors of the server
	config.NegotiatedSerializer = serializer.NewCodecFactory(scheme).WithoutConversion()
	config.QPS = -1 // the cleaner sends one request at a time
	config.Timeout = time.Minute

	api, err := rest.UnversionedRESTClientFor(config)
	return cleaner{api: api, prefix: c.prefix(), out: out}, err
}

// apiObject has the fields that the cleaner reads of a Node, a Pod or a DaemonSet.
type apiObject struct {
	Metadata struct {
		Name, Namespace   string
		Annotations       map[string]string
		DeletionTimestamp *time.Time
	}
	Status struct {
		Phase      corev1.PodPhase
		Conditions []struct{ Type, Reason string }
	}
}

func (c cleaner) run(ctx context.Context, own agents, wait time.Duration) error {
	users := []agents{own}
	if c.prefix.IsDefault() {
		users = append(users, agents{selector: referenceSelector})
	}
	if err := c.awaitEndOfAgents(ctx, users, wait); err != nil {
		return fmt.Errorf("nothing is removed: %w", err)
	}

	return errors.Join(c.clean(ctx, "nodes", c.leftoversOfNode), c.clean(ctx, "pods", c.leftoversOfPod))
}

// awaitEndOfAgents waits until the agents are gone. That protects running pods: an agent that saw the annotations
// disappear would change its paths to other nodes.
func (c cleaner) awaitEndOfAgents(ctx context.Context, users []agents, wait time.Duration) error {
	for deadline := time.Now().Add(wait); ; {
		obstacle, err := c.findAgent(ctx, users)
		switch {
		case err != nil || obstacle == "":
			return err
		case !time.Now().Before(deadline):
			return errors.New(obstacle)
		}

		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(time.Second):
		}
	}
}

// findAgent describes a DaemonSet or pod that still uses the annotation keys, or returns "". users[0] selects this
// network's own agents.
func (c cleaner) findAgent(ctx context.Context, users []agents) (obstacle string, _ error) {
	for _, user := range users {
		found, err := c.find(ctx, user)
		switch {
		case err != nil:
			return "", err
		case found != "" && user.selector != users[0].selector:
			return found + ", and uses annotation keys with the prefix " + kubewatch.DefaultPrefix + "; " +
				"leave them to that network, and give this one its own Cluster.AnnotationPrefix", nil
		case found != "":
			return found + "; delete the agents' DaemonSet first", nil
		}
	}
	return "", nil
}

// find describes a live DaemonSet or pod that a selects, or returns "". It ignores objects past their
// deletionTimestamp, because a lost node's pod stays in the API.
func (c cleaner) find(ctx context.Context, a agents) (agent string, _ error) {
	for _, kind := range []struct{ api, resource string }{{"/apis/apps/v1", "daemonsets"}, {"/api/v1", "pods"}} {
		path := kind.api + "/" + kind.resource
		if a.namespace != "" {
			path = kind.api + "/namespaces/" + a.namespace + "/" + kind.resource
		}

		err := c.list(ctx, path, a.selector, func(o apiObject) {
			deleted := o.Metadata.DeletionTimestamp != nil && time.Now().After(*o.Metadata.DeletionTimestamp)
			if !deleted && o.Status.Phase != corev1.PodFailed && o.Status.Phase != corev1.PodSucceeded {
				agent = kind.resource + "/" + o.Metadata.Name + " still exists in the namespace " + o.Metadata.Namespace
			}
		})
		if err != nil || agent != "" {
			return agent, err
		}
	}
	return "", nil
}

// list visits the objects at a path, page by page.
func (c cleaner) list(ctx context.Context, path, selector string, visit func(apiObject)) error {
	for next := ""; ; {
		var page struct {
			Metadata metav1.ListMeta
			Items    []apiObject
		}
		result := c.api.Get().AbsPath(path).Param("labelSelector", selector).
			Param("limit", "500").Param("continue", next).Do(ctx)
		if err := result.Error(); err != nil {
			return fmt.Errorf("list %s: %w", path, err)
		}

		body, _ := result.Raw() // the same error
		if err := json.Unmarshal(body, &page); err != nil {
			return fmt.Errorf("list %s: %w", path, err)
		}

		for _, o := range page.Items {
			visit(o)
		}
		next = page.Metadata.Continue
		if next == "" {
			return nil
		}
	}
}

// leftovers are the annotations and the condition type that this network left on an object.
type leftovers struct {
	annotations map[string]string
	condition   string
}

// leftoversOfNode returns what this network left on a Node. A NetworkUnavailable condition with a foreign reason
// belongs to a cloud provider or another network, and is omitted.
func (c cleaner) leftoversOfNode(node apiObject) leftovers {
	p := c.prefix
	keys := []string{
		p.Key(overlaykube.TunnelAnnotation), p.Key(overlaykube.AddressAnnotation), p.Key(overlaykube.PublicAddressAnnotation),
	}
	reasons := []string{conditionReason(p, reasonReady), conditionReason(p, reasonNotReady)}

	m := leftovers{annotations: map[string]string{}}
	for key, value := range node.Metadata.Annotations {
		if slices.Contains(keys, key) || strings.HasPrefix(key, p.Key(overlaykube.DataAnnotationPrefix)) {
			m.annotations[key] = value
		}
	}

	for _, condition := range node.Status.Conditions {
		if condition.Type == string(corev1.NodeNetworkUnavailable) && slices.Contains(reasons, condition.Reason) {
			m.condition = condition.Type
		}
	}
	return m
}

func (c cleaner) leftoversOfPod(pod apiObject) (m leftovers) {
	for _, condition := range pod.Status.Conditions {
		if condition.Type == c.prefix.Key(kubewatch.AddressCondition) {
			m.condition = condition.Type
		}
	}
	return m
}

// clean removes the leftovers from all objects of a resource, and keeps going if a patch fails. It finishes listing
// before it patches, because a continue token expires after a few minutes.
func (c cleaner) clean(ctx context.Context, resource string, leftoversOf func(apiObject) leftovers) error {
	found := map[string]leftovers{} // by the path below /api/v1
	err := c.list(ctx, "/api/v1/"+resource, "", func(o apiObject) {
		path := resource + "/" + o.Metadata.Name
		if o.Metadata.Namespace != "" {
			path = "namespaces/" + o.Metadata.Namespace + "/" + path
		}
		if m := leftoversOf(o); len(m.annotations) > 0 || m.condition != "" {
			found[path] = m
		}
	})
	if err != nil {
		return err
	}

	var failures []error
	for path, m := range found {
		if err := c.remove(ctx, path, m); err != nil {
			failures = append(failures, fmt.Errorf("%s: %w", path, err))
		}
	}
	if len(failures) > 0 {
		return fmt.Errorf("%d of %d %s could not be cleaned up, such as %w", len(failures), len(found), resource, failures[0])
	}
	return nil
}

// remove deletes one object's leftovers. It prints the annotations' values, because an operator may have set them.
func (c cleaner) remove(ctx context.Context, path string, m leftovers) error {
	type object = map[string]any
	patch, annotations := object{}, object{}
	var removed []string
	for key, value := range m.annotations {
		annotations[key] = nil
		removed = append(removed, fmt.Sprintf("annotation %s=%q", key, value))
	}
	if len(annotations) > 0 {
		patch["metadata"] = object{"annotations": annotations}
	}
	if m.condition != "" {
		patch["status"] = object{"conditions": []object{{"type": m.condition, "$patch": "delete"}}}
		removed = append(removed, "condition "+m.condition)
	}

	body, err := json.Marshal(patch)
	if err != nil {
		return err
	}
	err = c.api.Patch(types.StrategicMergePatchType).AbsPath("/api/v1", path, "status").Body(body).Do(ctx).Error()
	switch {
	case apierrors.IsNotFound(err):
		return nil
	case err != nil:
		return err
	}

	slices.Sort(removed)
	fmt.Fprintf(c.out, "%s: removed %s\n", path, strings.Join(removed, ", "))
	return nil
}
