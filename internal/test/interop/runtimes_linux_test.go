package interop_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"

	gocni "github.com/containerd/go-cni"
	"github.com/cri-o/ocicni/pkg/ocicni"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// containerRuntime calls plugins like a runtime that has just been started.
type containerRuntime interface {
	add(ctx context.Context, id, netns string) error
	// del returns an error when the runtime would repeat it.
	del(ctx context.Context, id, netns string) error
	status() error
}

const confDir = "/etc/cni/net.d"

// containerd uses its library like its CRI plugin.
type containerd struct{ gocni.CNI }

func startContainerd(t *testing.T, plugins string, _ []string) containerRuntime {
	t.Helper()
	c, err := gocni.New(gocni.WithMinNetworkCount(2), gocni.WithPluginConfDir(confDir), gocni.WithPluginMaxConfNum(1),
		gocni.WithPluginDir([]string{plugins}))
	require.NoError(t, err)
	require.NoError(t, c.Load(gocni.WithLoNetwork, gocni.WithDefaultConf))
	return containerd{c}
}

func labels(id string) gocni.NamespaceOpts {
	return gocni.WithLabels(map[string]string{
		"K8S_POD_NAMESPACE": "shop", "K8S_POD_NAME": id, "K8S_POD_INFRA_CONTAINER_ID": id,
		"K8S_POD_UID": id, "IgnoreUnknown": "1",
	})
}

func (c containerd) add(ctx context.Context, id, netns string) error {
	_, err := c.Setup(ctx, id, netns, labels(id))
	if err != nil {
		err = errors.Join(err, c.Remove(ctx, id, netns, labels(id)))
	}
	return err
}

func (c containerd) del(ctx context.Context, id, netns string) error {
	return c.Remove(ctx, id, netns, labels(id))
}

func (c containerd) status() error { return c.Status() }

// crio uses its library like CRI-O: at its start it sends a GC for every network list.
type crio struct{ ocicni.CNIPlugin }

func startCRIO(t *testing.T, plugins string, running []string) containerRuntime {
	t.Helper()
	c, err := ocicni.InitCNINoInotify("", confDir, "/var/lib/cni", plugins)
	require.NoError(t, err)
	var valid []*ocicni.PodNetwork
	for _, id := range running {
		pod := podNetwork(id, "")
		valid = append(valid, &pod)
	}
	require.NoError(t, c.GC(t.Context(), valid))
	return crio{c}
}

func podNetwork(id, netns string) ocicni.PodNetwork {
	return ocicni.PodNetwork{Namespace: "shop", Name: id, ID: id, UID: id, NetNS: netns}
}

func (c crio) add(ctx context.Context, id, netns string) error {
	_, err := c.SetUpPodWithContext(ctx, podNetwork(id, netns))
	if err != nil {
		err = errors.Join(err, c.TearDownPodWithContext(ctx, podNetwork(id, netns)))
	}
	return err
}

// del is never repeated: a failure is only logged.
func (c crio) del(ctx context.Context, id, netns string) error {
	_ = c.TearDownPodWithContext(ctx, podNetwork(id, netns))
	return nil
}

func (c crio) status() error { return c.Status() }

// cluster is a node with a runtime, optionally with Multus between it and the network "pods".
type cluster struct {
	plugins string
	start   func(t *testing.T, plugins string, running []string) containerRuntime
	containerRuntime
	pods map[string]*cnitest.Namespace
}

// onRuntimes runs a test on each runtime, with and without Multus, or on the named runtimes.
// They run one after the other on the same node, without remains of the previous one.
func onRuntimes(t *testing.T, subnet string, test func(t *testing.T, c *cluster), only ...string) {
	t.Helper()
	_, ours := executables(t)
	command(t, "go", "build", "-o", filepath.Join(ours, "multus"), "./testdata/multus")
	for name, start := range map[string]func(*testing.T, string,
		[]string) containerRuntime{"CRI-O": startCRIO, "containerd": startContainerd} {
		for _, multus := range []bool{false, true} {
			if multus {
				name += " with Multus"
			}
			if len(only) > 0 && !slices.Contains(only, name) {
				continue
			}
			t.Run(name, func(t *testing.T) {
				for _, dir := range []string{confDir, "/var/lib/cni"} {
					require.NoError(t, os.RemoveAll(dir))
					require.NoError(t, os.MkdirAll(dir, 0o755))
				}
				file := filepath.Join(confDir, "10-pods.conflist")
				require.NoError(t, os.WriteFile(file, []byte(`{"cniVersion": "1.1.0", "name": "pods", "plugins": [
					{"type": "bridge", "isDefaultGateway": true, "ipam": {"type": "host-local", "subnet": "`+subnet+`"}}]}`), 0o600))
				if multus {
					require.NoError(t, os.WriteFile(filepath.Join(confDir, "00-multus.conflist"),
						[]byte(`{"cniVersion": "1.1.0", "name": "multus-cni-network", "plugins": [
						{"type": "multus", "clusterNetwork": "`+file+`"}]}`), 0o600))
				}
				c := &cluster{plugins: ours, start: start, pods: map[string]*cnitest.Namespace{}}
				c.restart(t)
				test(t, c)
			})
		}
	}
}

// restart restarts the runtime; the pods continue to run.
func (c *cluster) restart(t *testing.T) {
	t.Helper()
	var running []string
	for id := range c.pods {
		running = append(running, id)
	}
	c.containerRuntime = c.start(t, c.plugins, running)
}

func (c *cluster) run(t *testing.T, id string) error {
	t.Helper()
	pod, err := cnitest.CreateNamespace("/run/netns", id)
	require.NoError(t, err)
	t.Cleanup(func() { _ = pod.Remove() })
	if err := c.add(t.Context(), id, pod.Path()); err != nil {
		return errors.Join(err, pod.Remove())
	}
	c.pods[id] = pod
	return nil
}

// leases returns the assigned addresses.
func (c *cluster) leases(t *testing.T) []string {
	t.Helper()
	files, err := filepath.Glob("/var/lib/cni/networks/pods/*.*.*.*")
	require.NoError(t, err)
	return files
}
