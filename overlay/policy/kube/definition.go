package kube

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/policy"
	"github.com/cnikit/cnikit/reconcile"
)

const (
	clusterGroup   = "policy.networking.k8s.io"
	clusterPlural  = "clusternetworkpolicies"
	definitionName = clusterPlural + "." + clusterGroup

	guessPause = 5 * time.Second // the minimum between two tries of all versions, on a server without the CRD API
)

// ErrClusterPoliciesUnread is in the error for [Options.OnError] if the cluster has the ClusterNetworkPolicy CRD, but
// RBAC has kept the source from listing its objects. Unlike after an outage, the delivered list was never right, so any
// new pod may be subject to a policy that the sink lacks.
var ErrClusterPoliciesUnread = errors.New("the cluster may have ClusterNetworkPolicies that are not enforced")

// clusterVersions returns the versions that ConvertClusterPolicy reads, the preferred one first.
func clusterVersions() []string { return []string{"v1beta1", "v1alpha2"} }

// A definition is a CustomResourceDefinition.
type definition struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`

	Spec struct {
		Versions []struct {
			Name   string `json:"name"`
			Served bool   `json:"served"`
		} `json:"versions"`
	} `json:"spec"`
	Status struct {
		Conditions []struct {
			Type   string `json:"type"`
			Status string `json:"status"`
		} `json:"conditions"`
	} `json:"status"`
}

// DeepCopyObject implements [runtime.Object].
func (d *definition) DeepCopyObject() runtime.Object {
	c := *d
	d.DeepCopyInto(&c.ObjectMeta)
	c.Spec.Versions = slices.Clone(d.Spec.Versions)
	c.Status.Conditions = slices.Clone(d.Status.Conditions)
	return &c
}

// A servedAPI says how the API server serves ClusterNetworkPolicies. The zero value means that it does not.
type servedAPI struct {
	version string // to watch
	unknown string // the served versions, if all are unknown
	guessed bool   // the server has no CRD API, so we try each version
	hidden  bool   // we may not list CRDs, so we ask discovery
}

// servedAPIOf picks the version to watch from the CRD. wanted is false until the CRD is established.
func servedAPIOf(d *definition) (_ servedAPI, wanted bool) {
	var served []string
	for _, v := range d.Spec.Versions {
		if v.Served {
			served = append(served, v.Name)
		}
	}

	established := false // before that, the API server does not accept objects
	for _, c := range d.Status.Conditions {
		if c.Type == "Established" && c.Status == "True" {
			established = true
		}
	}

	for _, v := range clusterVersions() {
		if slices.Contains(served, v) {
			return servedAPI{version: v}, established
		}
	}
	return servedAPI{unknown: fmt.Sprint(served)}, established
}

// latestAPI is the watch store for the one CRD. It holds nil until the first list.
type latestAPI struct{ atomic.Pointer[servedAPI] }

func (l *latestAPI) Replace(all []servedAPI, _ string) { l.Set(append(all, servedAPI{})[0]) }
func (l *latestAPI) Set(o servedAPI) bool              { l.Store(&o); return true }
func (l *latestAPI) Delete(servedAPI) bool             { return l.Set(servedAPI{}) }

// addClusterPolicies watches the CRD, and the policies while it exists. Unlike polling for the policies, this notices
// them at once and does not load the API server. It also tells a missing CRD from one with another version.
func (j *join) addClusterPolicies() error {
	resource := kubewatch.Resource{
		Group: "apiextensions.k8s.io", Kind: "CustomResourceDefinition", Name: "customresourcedefinitions",
		Fields: "metadata.name=" + definitionName, Urgent: j.run.opts.Waiting,
	}
	watcher, err := newWatcher(j.run.Source, resource, servedAPIOf)
	if err != nil {
		return err
	}

	feed := &clusterFeed{join: j}
	j.run.loops = append(j.run.loops, func(ctx context.Context) {
		var latest latestAPI
		var watched *servedAPI
		stop := func() {}
		watcher.Run(ctx, &latest, func(failure kubewatch.Failure) {
			served := latest.Load()
			if other := fallback(served, watched, failure.Err); other != nil {
				// The fallback's own requests report outages, and they notice a recovery sooner.
				served, failure = other, kubewatch.Failure{}
			}

			if served != nil && (watched == nil || *served != *watched) {
				stop()
				watched = served
				stop = spawn(ctx, func(ctx context.Context) { feed.watchServedAPI(ctx, *served) })
			}
			j.run.report(resource.Name, failure)
		})
		stop()
	})
	return nil
}

// fallback returns another way to learn of the policies if the watch of the CRD cannot tell, or else nil. listed is
// that watch's last result, and err its present error. A fallback lasts until the watch works.
func fallback(listed, present *servedAPI, err error) *servedAPI {
	hasCRD := listed != nil && *listed != servedAPI{}
	switch {
	case hasCRD, listed != nil && err == nil:
		return nil
	case present != nil && present.guessed:
		return present
	case apierrors.IsForbidden(err):
		return &servedAPI{hidden: true}
	case listed == nil && apierrors.IsNotFound(err):
		return &servedAPI{guessed: true}
	case present != nil && present.hidden:
		return present
	}
	return nil
}

// spawn runs a function in the background. stop cancels it, and waits for it.
func spawn(ctx context.Context, do func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() { do(ctx) })
	return func() {
		cancel()
		running.Wait()
	}
}

// A clusterFeed delivers the cluster policies. Only one goroutine uses it at a time.
type clusterFeed struct {
	*join
	unread bool // see ErrClusterPoliciesUnread; it lasts until there is no failure
}

// reportPolicies records the state of the cluster policies.
func (f *clusterFeed) reportPolicies(failure kubewatch.Failure) {
	f.unread = f.unread && failure.Err != nil
	if f.unread {
		failure.Err = fmt.Errorf("%w: %w", ErrClusterPoliciesUnread, failure.Err)
		failure.Cause += " unread"
	}
	f.run.report(clusterPlural, failure)
}

// watchServedAPI watches the cluster policies in the version that the server offers, until ctx ends. If the CRD has
// only unknown versions, it reports that and keeps the delivered policies. Without a CRD, it delivers an empty list.
func (f *clusterFeed) watchServedAPI(ctx context.Context, o servedAPI) {
	switch {
	case o.version != "":
		f.watchVersion(ctx, o.version, func(error) bool { return false })
	case o.unknown != "":
		f.reportPolicies(kubewatch.Failure{Cause: o.unknown, Err: reconcile.Finding{
			Code: codes.CRDVersion, Subject: clusterPlural,
			Message: fmt.Sprintf("watch %s: the CRD serves the versions %s", clusterPlural, o.unknown),
			Fix:     fmt.Sprintf("install a CRD that serves one of %v, or upgrade this program", clusterVersions()),
		}})
	case o.hidden:
		retryStart(ctx, f.discover, f.reportPolicies)
	case o.guessed:
		f.guessVersion(ctx)
	default:
		f.clearClusterPolicies()
	}
}

// guessVersion watches whichever version the server has, until ctx ends.
func (f *clusterFeed) guessVersion(ctx context.Context) {
	for {
		for _, version := range clusterVersions() {
			f.watchVersion(ctx, version, apierrors.IsNotFound)
			if ctx.Err() != nil {
				return
			}
		}

		f.clearClusterPolicies()
		wait.Sleep(ctx, guessPause+rand.N(guessPause))
	}
}

func (f *clusterFeed) clearClusterPolicies() {
	f.changePolicies(func() { clusterSink{f.join}.Replace(nil) })
	f.reportPolicies(kubewatch.Failure{})
}

func (f *clusterFeed) policyResource(version string) kubewatch.Resource {
	return kubewatch.Resource{
		Group: clusterGroup, Version: version, Kind: "ClusterNetworkPolicy", Name: clusterPlural,
		Urgent:   f.run.opts.Waiting,
		NotFound: "the CRD " + definitionName + " may have just changed; " + kubewatch.Again,
	}
}

// watchVersion watches one API version of the policies, until ctx ends or final returns true for an error.
func (f *clusterFeed) watchVersion(ctx context.Context, version string, final func(error) bool) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	listed := false
	retryStart(ctx, func(ctx context.Context) error {
		watcher, err := newWatcher(f.run.Source, f.policyResource(version), clusterPolicyOf)
		if err != nil {
			return err
		}

		q := &queue[policy.ClusterPolicy]{keyOf: clusterPolicyKey}
		return watcher.Feed(ctx, q, func(failure kubewatch.Failure) {
			if final(failure.Err) {
				cancel()
				return
			}
			f.changePolicies(func() { q.deliver(clusterSink{f.join}) })

			listed = listed || failure.Err == nil
			f.unread = f.unread || (!listed && apierrors.IsForbidden(failure.Err))
			f.reportPolicies(failure)
		})
	}, f.reportPolicies)
}

// discover asks discovery whether the CRD exists, until ctx ends. While it does not, the missing permission is
// harmless, and the list of policies is empty.
func (f *clusterFeed) discover(ctx context.Context) error {
	watcher, err := newWatcher(f.run.Source, f.policyResource(clusterVersions()[0]), clusterPolicyOf)
	if err != nil {
		return err
	}

	cleared := false
	watcher.Discover(ctx, clusterVersions(), func(served bool, failure kubewatch.Failure) {
		switch {
		case served:
			f.unread = true
			f.reportPolicies(definitionForbidden("the CRD " + definitionName + " exists"))
		case apierrors.IsForbidden(failure.Err):
			f.reportPolicies(definitionForbidden("discovery is forbidden, too"))
		case failure.Err == nil && !cleared:
			cleared = true
			f.run.opts.Log.Info("cannot list CRDs; before you install the ClusterNetworkPolicy CRD, " + clusterRBACFix)
			f.clearClusterPolicies()
		default:
			f.reportPolicies(failure)
		}
	})
	return nil
}

const clusterRBACFix = "add the verbs list and watch on customresourcedefinitions and " + clusterPlural +
	" to the ClusterRole of this user"

// definitionForbidden returns the failure of a source that may not list CRDs, and says why that matters.
func definitionForbidden(circumstance string) kubewatch.Failure {
	return kubewatch.Failure{Cause: circumstance, Err: reconcile.Finding{
		Code: codes.APIForbidden, Subject: clusterPlural,
		Message: "list customresourcedefinitions: forbidden, and " + circumstance, Fix: clusterRBACFix,
	}}
}

// A clusterObject is a ClusterNetworkPolicy. Its spec is untyped, so that a malformed one does not fail the whole list.
type clusterObject struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`

	Spec any `json:"spec"`
}

// DeepCopyObject implements [runtime.Object].
func (o *clusterObject) DeepCopyObject() runtime.Object {
	c := *o
	o.DeepCopyInto(&c.ObjectMeta)
	c.Spec = runtime.DeepCopyJSONValue(o.Spec)
	return &c
}

func clusterPolicyOf(o *clusterObject) (policy.ClusterPolicy, bool) {
	return ConvertClusterPolicy(map[string]any{"metadata": map[string]any{"name": o.Name}, "spec": o.Spec}), true
}
