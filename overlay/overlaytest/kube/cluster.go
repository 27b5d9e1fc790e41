package kube

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	jsonpatch "gopkg.in/evanphx/json-patch.v4"
	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"sigs.k8s.io/yaml"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay/overlaytest"
)

// A Cluster has nodes and an API server. Its methods fail the test, so call them from its goroutine.
type Cluster struct {
	// Nodes run their commands in the agent's container, as "kubectl exec" does. Start them with [Cluster.Start].
	Nodes []*overlaytest.Node

	t      testing.TB
	api    *fakeapi.Server
	agents map[*overlaytest.Node]container

	endpoints []*fakeapi.Endpoint // The API server has one on each node.
	created   time.Time           // This is the creationTimestamp of the newest custom resource.
}

// New returns a cluster of count nodes that have not joined yet. It reads a manifest file, and the Dockerfile next to
// it. programs maps each executable that the Dockerfile copies, such as "bin/mynet", to its package for
// [cnitest.Build]. The image's entrypoint must be the agent, and in its PATH, as "kubectl cnikit" expects.
//
// New checks the manifest on any platform, and then skips the test where [overlaytest.Nodes] does.
func New(t testing.TB, count int, file string, programs map[string]string) *Cluster {
	t.Helper()
	m := readManifest(t, file)
	if err := m.checkAgent(); err != nil {
		t.Fatalf("%s: %v", file, err)
	}
	cnitest.Need(t)

	built := map[string]string{}
	for name, pkg := range programs {
		built[path.Clean(name)] = cnitest.Build(t, pkg)
	}
	image, err := readImage(filepath.Dir(file), built)
	rig.Must(t, err)
	if len(image.entrypoint) == 0 {
		t.Fatal("the Dockerfile has no ENTRYPOINT; name the agent there")
	}
	program, err := image.lookPath(image.entrypoint[0])
	rig.Must(t, err)

	c := &Cluster{t: t, api: newAPIServer(t, m), agents: map[*overlaytest.Node]container{}, created: time.Now()}
	c.Nodes = overlaytest.Nodes(t, count, program)
	c.Apply(attachmentCRD)
	c.put(m.objects)
	for _, n := range c.Nodes {
		agent := container{
			Container: m.pod().Containers[0], manifest: m, image: image, node: n, root: t.TempDir(), apiPort: c.connect(n),
		}
		c.agents[n] = agent
		n.Prepare = func(cmd *exec.Cmd) error {
			return agent.prepare(cmd, append([]string{path.Base(program)}, cmd.Args[1:]...))
		}

		// The reference plugins' archive leaves the directory to another user. A user namespace has none.
		rig.Must(t, os.MkdirAll(n.Path("/opt/cni/bin"), 0o755))
		_ = os.Chown(n.Path("/opt/cni/bin"), 1001, 1001)
	}
	return c
}

// Start acts as the kubelet of a node: it creates the Node object if that is missing, runs the init containers, and
// starts the agent with any further flags. It waits until the node is ready and the container's probes pass.
func (c *Cluster) Start(n *overlaytest.Node, flags ...string) {
	c.t.Helper()
	rig.Must(c.t, c.TryStart(n, flags...))
}

// TryStart is like [Cluster.Start], but returns the error of an init container, after which no agent runs, or that of
// [overlaytest.Node.TryStart]. A probe that fails on a ready node still fails the test.
func (c *Cluster) TryStart(n *overlaytest.Node, flags ...string) error {
	c.t.Helper()
	agent := c.agents[n]
	if c.api.Get("nodes", n.Name) == nil {
		c.api.Put(nodeObject(n))
	}
	if err := agent.runInitContainers(); err != nil {
		return err
	}

	agent.replaceNext(append(agent.command(), flags...))
	if err := n.TryStart(); err != nil {
		return err
	}

	for _, probe := range []*corev1.Probe{agent.StartupProbe, agent.ReadinessProbe, agent.LivenessProbe} {
		switch p := valueOf(probe); {
		case p.HTTPGet != nil:
			c.get(agent, *p.HTTPGet)
		case len(valueOf(p.Exec).Command) > 0:
			rig.Retry(c.t, "the probe passes", func() error { return agent.run(p.Exec.Command) })
		}
	}
	return nil
}

func nodeObject(n *overlaytest.Node) *corev1.Node {
	node := &corev1.Node{
		ObjectMeta: metav1.ObjectMeta{Name: n.Name, UID: types.UID(n.UID), Labels: nodeLabels()},
		Spec:       corev1.NodeSpec{PodCIDRs: n.PodCIDRs},
	}
	for _, ip := range n.Addresses {
		node.Status.Addresses = append(node.Status.Addresses, corev1.NodeAddress{Type: corev1.NodeInternalIP, Address: ip})
	}
	return node
}

// Get returns a page of a node's agent, such as "/metrics", from the address of its readiness probe.
func (c *Cluster) Get(n *overlaytest.Node, page string) string {
	c.t.Helper()
	action := valueOf(c.agents[n].ReadinessProbe.HTTPGet)
	action.Path = page
	return c.get(c.agents[n], action)
}

// get repeats a request while the agent answers that it is unavailable.
func (c *Cluster) get(agent container, action corev1.HTTPGetAction) string {
	c.t.Helper()
	host, port := cmp.Or(action.Host, agent.node.Addresses[0]), action.Port.String()
	for _, p := range agent.Ports {
		if p.Name == port {
			port = fmt.Sprint(p.ContainerPort)
		}
	}
	if host == "localhost" {
		host = "127.0.0.1"
	}
	if net.ParseIP(host) == nil { // the resolver would leave the node
		c.t.Fatalf("httpGet.host=%s: is not an IP address; use 127.0.0.1", host)
	}
	url := fmt.Sprintf("%s://%s/%s",
		cmp.Or(action.Scheme, "http"), net.JoinHostPort(host, port), strings.TrimPrefix(action.Path, "/"))

	client := http.Client{
		Timeout: rig.Patience, Transport: &http.Transport{DisableKeepAlives: true, DialContext: agent.dial},
	}
	var body []byte
	rig.Retry(c.t, url+" is available", func() error {
		answer, err := client.Get(url)
		if err != nil {
			c.t.Fatalf("%v; the probes must use the address of the agent's flag -http", err)
		}
		body, err = io.ReadAll(answer.Body)
		rig.Must(c.t, err, answer.Body.Close())

		if answer.StatusCode == http.StatusServiceUnavailable {
			return errors.New(string(body))
		}
		if answer.StatusCode >= http.StatusBadRequest {
			c.t.Fatalf("get %s: %s", url, answer.Status)
		}
		return nil
	})
	return string(body)
}

// Uninstall applies a JSON patch from a YAML file to the DaemonSet, and runs the resulting init containers on a node
// whose agent has stopped. It returns their error. The patch must leave a container that only waits, without probes.
func (c *Cluster) Uninstall(n *overlaytest.Node, file string) error {
	c.t.Helper()
	agent := c.agents[n]
	patched, err := patch(agent.manifest.set, file)
	if err != nil {
		c.t.Fatalf("%s: %v", file, err)
	}
	agent.manifest.set = patched
	rig.Must(c.t, agent.manifest.check())

	agent.Container = agent.manifest.pod().Containers[0]
	probed := cmp.Or(agent.StartupProbe, agent.ReadinessProbe, agent.LivenessProbe) != nil
	if probed || !slices.Contains(agent.command(), "wait") {
		c.t.Fatalf(
			"%s: the uninstall rollout would not show when the nodes are clean; remove the probes, and set args to [wait]", file)
	}
	return agent.runInitContainers()
}

func patch(set *appsv1.DaemonSet, file string) (*appsv1.DaemonSet, error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	var operations jsonpatch.Patch
	if err := yaml.Unmarshal(text, &operations); err != nil {
		return nil, err
	}

	before, _ := json.Marshal(set) // was decoded before
	after, err := operations.Apply(before)
	if err != nil {
		return nil, err
	}
	patched := &appsv1.DaemonSet{}
	return patched, yaml.UnmarshalStrict(after, patched)
}
