package main

import (
	"net/netip"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
)

// pod adds the addresses of an attachment to an interface of a new container, before the container
// has a process, as a runtime does.
func (n *node) pod(t *testing.T, addrs ...string) *cnitest.Namespace {
	t.Helper()
	require.NoError(t, os.MkdirAll(n.path("netns"), 0o755))
	ns, err := cnitest.CreateNamespace(n.path("netns"), "pod")
	require.NoError(t, err)
	t.Cleanup(func() {
		_ = ns.Remove()
		_ = syscall.Unmount(n.path("netns"), 0) // Create has mounted it
	})
	give(t, ns.Path(), "lo", addrs...)
	return ns
}

func give(t *testing.T, path, link string, addrs ...string) {
	t.Helper()
	pod, err := netif.Open(path)
	require.NoError(t, err)
	defer pod.Close()
	for _, addr := range addrs {
		require.NoError(t, pod.Named(link).AddAddresses(netip.MustParsePrefix(rare.Replace(addr))))
	}
}

// A container can run without an entry in a cache: the cache was lost, or belongs to an unknown
// runtime.
func TestContainerWithoutCache(t *testing.T) {
	for name, addrs := range map[string][]string{
		"both addresses": {"10.1.0.2/24", "fd00::2/64"},
		"one of two":     {"fd00::2/64"},
	} {
		t.Run(name, func(t *testing.T) {
			n := newNode(t)
			n.add(t, "a")
			n.forget(t, "a")
			n.add(t, "b")
			n.forget(t, "b")
			all := n.leases(t)
			pod := n.pod(t, addrs...)
			out, err := n.inspect(t, "-grace", "0", "-delete")
			require.NoError(t, err, out)
			assert.Contains(t, out, " 10.1.0.2 a/eth0 no attachment, but an interface in ")
			assert.Contains(t, out,
				"\n2 leases without an attachment belong to a container that has an interface and were left alone;")
			assert.Contains(t, out, "\n2 orphans released\n", "of b")
			assert.Equal(t, "10.1.0.2 fd00::2", n.leases(t), "of %s", all)

			require.NoError(t, pod.Close())
			require.NoError(t, cnitest.RemoveNamespace(n.path("netns/pod")))
			require.Eventually(t, func() bool { // another program may hold the namespace open while it reads all namespaces
				out, err = n.inspect(t, "-grace", "0", "-delete")
				return err == nil && n.leases(t) == ""
			}, time.Minute, 100*time.Millisecond)
		})
	}
}

// Each runtime has its own place for attachments.
func TestCaches(t *testing.T) {
	n := newNode(t)
	n.add(t, "a")
	all := n.leases(t)
	entry, err := os.ReadFile(n.path("cache/results/pods-" + n.id("a") + "-eth0"))
	require.NoError(t, err)
	n.forget(t, "a")
	runner := chain.Runner{CacheDir: n.path("chain"), Path: []string{n.path("bin")}}
	list, err := chain.Load(n.path("pods.conflist"))
	require.NoError(t, err)
	_, err = runner.Add(t.Context(), list,
		chain.Attachment{ContainerID: n.id("a"), IfName: "eth0", NetNS: "/proc/self/ns/net"})
	require.NoError(t, err)
	n.cache(t, "node/multus", "pods-a-eth0", string(entry))
	n.cache(t, "empty", "others", strings.Replace(string(entry), `"pods"`, `"others"`, 1))

	for name, c := range map[string]struct {
		cache string
		alive bool
	}{
		"Multus":                {n.path("node"), true},
		"cni/chain":             {n.path("chain"), true},
		"the second of several": {n.path("empty") + ":" + n.path("chain"), true},
		"another":               {n.path("empty"), false},
	} {
		t.Run(name, func(t *testing.T) {
			out, err := n.inspect(t, "-grace", "0", "-cache", c.cache)
			require.NoError(t, err, out)
			assert.Equal(t, !c.alive, strings.Contains(out, "orphan"), out)
		})
	}
	file := n.path("chain/attachments/pods@" + n.id("a") + "@eth0.json")
	require.NoError(t, os.WriteFile(file, nil, 0o600))
	out, err := n.inspect(t, "-grace", "0", "-cache", n.path("chain"), "-delete")
	require.NoError(t, err, "its name is enough: %s", out)
	assert.Equal(t, all, n.leases(t))
	require.NoError(t, os.WriteFile(n.path("chain/attachments/"+strings.Repeat("0", 64)+".json"), nil, 0o600))
	out, err = n.inspect(t, "-grace", "0", "-cache", n.path("chain"), "-delete")
	require.Error(t, err)
	assert.Contains(t, out, "an attachment cannot be read")
	_, err = n.inspect(t, "-grace", "0", "-cache", "", "-delete")
	require.Error(t, err)
	assert.Equal(t, all, n.leases(t))
}

// A runtime with LibcniDirs leaves a directory among libcni's files if it is killed while it stores a result.
func TestStagingDirectory(t *testing.T) {
	n := newNode(t)
	n.add(t, "a")
	all := n.leases(t)
	for _, results := range []string{"cache/results", "cache/multus/results"} {
		require.NoError(t, os.MkdirAll(n.path(results+"/.cnikit-1.tmp"), 0o700))
		require.NoError(t, os.WriteFile(n.path(results+"/.cnikit-1.tmp/.2.tmp"), []byte("{"), 0o600))
	}

	out, err := n.inspect(t, "-grace", "0", "-delete")
	require.NoError(t, err, out)
	assert.Equal(t, all, n.leases(t))
}

// If containers are not visible, no lease is released.
func TestHiddenContainer(t *testing.T) {
	n := newNode(t)
	n.add(t, "a")
	n.forget(t, "a")
	all := n.leases(t)
	host, err := cnitest.NewNamespace()
	require.NoError(t, err)
	defer host.Close()
	pod, err := cnitest.NewNamespace()
	require.NoError(t, err)
	defer pod.Close()
	node, err := netif.Open(host.Path())
	require.NoError(t, err)
	defer node.Close()
	inside, err := netif.Open(pod.Path())
	require.NoError(t, err)
	defer inside.Close()
	_, _, err = node.CreateVeth(netif.Veth{Name: "veth0", Peer: "eth0"}, inside)
	require.NoError(t, err)

	// A visible pair elsewhere has the same indexes.
	var outsiders []*netif.Namespace
	for _, other := range []*cnitest.Namespace{n.pod(t), newNode(t).pod(t)} {
		handle, err := netif.Open(other.Path())
		require.NoError(t, err)
		t.Cleanup(handle.Close)
		outsiders = append(outsiders, handle)
	}
	_, _, err = outsiders[0].CreateVeth(netif.Veth{Name: "veth0", Peer: "eth0"}, outsiders[1])
	require.NoError(t, err)

	// As in a pod with the host's network, but without its processes.
	run := func() (string, error) {
		cmd := exec.CommandContext(t.Context(), cnitest.Tool(t, "nsenter"), "--net="+host.Path(),
			cnitest.Tool(t, "unshare"), "--pid", "--fork", "--mount-proc", n.program,
			"-conf", n.path("pods.conflist"), "-cache", n.path("cache"), "-grace", "0", "-delete")
		out, err := cmd.CombinedOutput()
		return string(out), err
	}
	out, err := run()
	require.Error(t, err, out)
	assert.Contains(t, out,
		"veth0 leads to a container that cannot be seen from here; run this as root in the host's PID namespace")
	assert.Equal(t, all, n.leases(t))

	// In a container that runs a node, the other end of the interface to the host is not visible
	// either.
	give(t, host.Path(), "veth0", "192.0.2.2/24")
	out, err = run()
	require.NoError(t, err, out)
	assert.Empty(t, n.leases(t), out)
}
