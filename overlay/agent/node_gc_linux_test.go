package agent_test

import (
	"context"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/containernetworking/cni/libcni"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	criapi "k8s.io/cri-api/pkg/apis/runtime/v1"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// twoSandboxes is a runtime with a running and a stopped pod.
type twoSandboxes struct {
	criapi.UnimplementedRuntimeServiceServer
}

func (*twoSandboxes) ListPodSandbox(context.Context,
	*criapi.ListPodSandboxRequest,
) (*criapi.ListPodSandboxResponse, error) {
	return &criapi.ListPodSandboxResponse{Items: []*criapi.PodSandbox{
		{Id: "live", State: criapi.PodSandboxState_SANDBOX_READY},
		{Id: "stop", State: criapi.PodSandboxState_SANDBOX_NOTREADY},
	}}, nil
}

// serveCRI returns the socket of [twoSandboxes].
func serveCRI(t testing.TB) string {
	listener, err := net.Listen("unix", filepath.Join(testenv.RunDir(t), "cri")) // t.TempDir may be too long for a socket
	require.NoError(t, err)
	server := grpc.NewServer()
	criapi.RegisterRuntimeServiceServer(server, &twoSandboxes{})
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	return listener.Addr().String()
}

// newGCHost returns a host with an agent. Its Pod CIDRs are unusual, because GC spares the addresses
// in the mounted namespaces of other tests.
func newGCHost(t *testing.T, flags ...string) *host {
	h := newHost(t)
	h.publish(t, newNode("a", "192.0.2.1", "10.207.13.0/24", "fd00:207:13::/64"))
	h.start(t, h.pluginFlags(t, append(flags, "-result-cache", h.path("libcni"))...)...)
	h.awaitStatus(t, isSettled)
	h.awaitSocket(t)
	return h
}

// addLibcniPod attaches a pod with the library of containerd.
func (h *host) addLibcniPod(t *testing.T, network, name string) *pod {
	p := h.newPod(t, name)
	list, err := libcni.LoadConfList(h.path("net.d"), network)
	require.NoError(t, err)
	require.NoError(t, h.ns.Do(func() error {
		_, err := libcni.NewCNIConfigWithCacheDir([]string{h.path("bin")}, h.path("libcni"), nil).
			AddNetworkList(t.Context(), list, &libcni.RuntimeConf{ContainerID: name, NetNS: p.ns.Path(), IfName: "eth0"})
		return err
	}))
	return p
}

func TestGCByTheListOfTheRuntime(t *testing.T) {
	t.Parallel()
	h := newGCHost(t, "-cri-socket", "unix://"+serveCRI(t))
	h.addLibcniPod(t, "cnikit", "live")
	h.addLibcniPod(t, "cnikit", "stop").vanish(t)
	h.addLibcniPod(t, "cnikit", "gone").vanish(t)
	h.addLibcniPod(t, "cnikit", "podman")

	assert.Equal(t, 2, strings.Count(h.runCommand(t, exitOK, "gc"), "younger than -gc-grace"))
	assert.Contains(t, h.runCommand(t, exitFindings, "gc", "-gc-grace=0s", "-dry-run"),
		"network cnikit: stale: gone/eth0 with 10.207.13.4,fd00:207:13::4\n")
	assert.Contains(t, h.runCommand(t, exitFailed, "gc", "-gc-grace=0s", "-cri-socket", h.path("absent")),
		`-cri-socket="`+h.path("absent")+`": list pods`)
	require.Len(t, h.leases(t), 8)

	assert.Regexp(t, "^.*deleted: gone/.*\n.*kept: podman/.*\n.*passed: live/.*\ncnikit-agent: ",
		h.runCommand(t, exitFindings, "gc", "-gc-grace=0s", "-check"))
	assert.Len(t, h.leases(t), 6)
	assert.NoFileExists(t, h.path("libcni/results/cnikit-gone-eth0"))
}

// The lab is such a runtime.
func TestGCByTheCacheOfPackageChain(t *testing.T) {
	long(t)
	h := newGCHost(t, "-gc-grace=0s")
	h.addPod(t, "live")
	h.putLease(t, "cnikit", "10.207.13.9", "lost\r\neth0")

	cache := "-result-cache=" + h.path("cache")
	h.put(t, "second/attachments/other", "")
	assert.Contains(t, h.runCommand(t, exitFailed, "gc", cache+","+h.path("second")), "has several caches")
	assert.Regexp(t, "(?s)failed: lost/.* -bin-dir.*failed: live/.* -bin-dir",
		h.runCommand(t, exitFailed, "gc", cache, "-check", "-bin-dir", h.dir))
	assert.Regexp(t, "^.*deleted: lost/.*\n.*passed: live/.*\n$", h.runCommand(t, exitOK, "gc", cache, "-check"))

	gone := h.addPod(t, "gone")
	gone.vanish(t)
	for _, ip := range gone.ips { // as at the start of an ADD
		require.NoError(t, os.Remove(h.path("leases/cnikit", ip.String())))
	}

	socket := "-cri-socket=" + serveCRI(t)
	assert.Contains(t, h.runCommand(t, exitOK, "gc", cache, socket, "-gc-grace=1h"), "gone/eth0: it is younger")
	// other pods keep the directory young
	h.do(t, "find "+h.path("cache/attachments")+" -name *gone* -exec touch -d yesterday {} +")
	assert.Contains(t, h.runCommand(t, exitOK, "gc", cache, socket, "-gc-grace=1h"), "deleted: gone/eth0")
	assert.Equal(t, "nothing to do\n", h.runCommand(t, exitOK, "gc", cache, socket))
	assert.Len(t, h.leases(t), 2)
}

// Other plugins do not mark their interfaces. Their pods survive a wrong list, even without a cache.
func TestGCSparesUnmarkedPods(t *testing.T) {
	long(t)
	if !cnitest.OwnMounts(t) {
		return
	}
	require.NoError(t, unix.Mount("run", "/run", "tmpfs", 0, "mode=755"))
	h := newGCHost(t, "-gc-grace=0s", "-cri-socket", serveCRI(t))
	p := h.addLibcniPod(t, "cnikit", "other")
	port := regexp.MustCompile(`veth\w+`).FindString(h.do(t, "ip link show master cni0"))
	require.NoError(t, h.ns.Command(t.Context(), cnitest.Tool(t, "ip"), "link", "set", port, "alias", "").Run())

	assert.Regexp(t, "kept: other/.* has its interface", h.runCommand(t, exitFindings, "gc"))

	require.NoError(t, os.RemoveAll(h.path("libcni")))
	h.putLease(t, "cnikit", "10.207.13.8", "lost\r\neth0")
	assert.Regexp(t, "kept: lost/.*the port "+port+".*\n.*kept: other/.* has its address.*\n.*GC is not sent",
		h.runCommand(t, exitFailed, "gc", "-exclusive"))
	require.NoError(t, os.Remove(h.path("leases/cnikit/10.207.13.8")))

	h.put(t, "net.d/20.conf",
		`{"cniVersion":"1.1.0","name":"lan","type":"macvlan","ipam":{"type":"host-local","dataDir":"`+h.path("leases")+`"}}`)
	h.putLease(t, "lan", "10.207.15.9", "hidden")
	assert.Regexp(t, "kept: hidden/.*does not list any pod.*\n.*GC is not sent",
		h.runCommand(t, exitFailed, "gc", "-exclusive", "-gc-networks=lan"))

	(&host{dir: "/run"}).put(t, "netns/other", "")
	require.NoError(t, unix.Mount(p.ns.Path(), "/run/netns/other", "", unix.MS_BIND, ""))
	assert.Regexp(t, "kept: other/.*/run/netns/other has its address", h.runCommand(t, exitFindings, "gc"))
	assert.Len(t, h.leases(t), 2)
}

func TestGCOfSeveralNetworksByTheResultCache(t *testing.T) {
	long(t)
	h := newGCHost(t, "-disable-gc", "-gc-grace=0s", "-gc-networks=cnikit,second")
	h.putLease(t, "cnikit", "10.207.13.9", "lost\r\neth0")
	h.putLease(t, "second", "10.207.14.9", "lost")
	h.put(t, "net.d/20.conflist",
		`{"cniVersion":"1.1.0","name":"second","plugins":[{"type":"cnikit-bridge","bridge":"second0",
		"ipam":{"type":"cnikit-ipam","subnet":"10.207.14.0/24","dataDir":"`+h.path("leases")+`"}},{"type":"spy"}]}`)
	require.NoError(t, os.WriteFile(h.path("bin/spy"), []byte(`#!/bin/sh
cat >"$0.$CNI_COMMAND"; echo '{"cniVersion":"1.1.0","supportedVersions":["1.1.0"]}'`), 0o700))

	assert.Regexp(t, "-result-cache=.* results", h.runCommand(t, exitFailed, "gc", "-exclusive"))
	h.addLibcniPod(t, "second", "live")

	h.put(t, "libcni/results/second-torn-eth0", "{")
	assert.Contains(t, h.runCommand(t, exitFailed, "gc"), "remove the file if its pod is gone")
	require.NoError(t, os.Remove(h.path("libcni/results/second-torn-eth0")))
	require.NoError(t, os.Remove(h.path("net.d/20.conflist"))) // as for a network of Multus

	assert.Regexp(t, "^network cnikit: skipped: .*disableGC\nnetwork second: deleted: lost/eth0 with 10.207.14.9\n$",
		h.runCommand(t, exitOK, "gc"))
	assert.NoFileExists(t, h.path("leases/second/10.207.14.9"))
	assert.NoFileExists(t, h.path("bin/spy.GC"))

	h.runCommand(t, exitOK, "gc", "-exclusive")
	assert.Contains(t, h.do(t, "cat "+h.path("bin/spy.GC")), `[{"containerID":"live","ifname":"eth0"}]`)
	assert.FileExists(t, h.path("leases/second/10.207.14.2"))
	assert.Len(t, h.leases(t), 1)
}

func TestTheAgentCollectsAndChecks(t *testing.T) {
	long(t)
	h := newGCHost(t, "-gc-interval=1s", "-check-interval=1s")
	p := h.addLibcniPod(t, "cnikit", "live")

	h.putLease(t, "cnikit", "10.207.13.9", "lost\r\neth0")
	h.do(t, "touch -d yesterday "+h.path("leases/cnikit/10.207.13.9"))
	h.awaitPage(t, "/metrics", `cnikit_gc_results_total{result="deleted"} 1`,
		`cnikit_check_results_total{result="broken"} 0`)
	assert.Len(t, h.leases(t), 2)

	p.inside().do(t, "ip -4 addr flush dev eth0")
	h.awaitOnlyFindings(t, finding{Code: codes.PodCheckFailed, Subject: "cnikit", Text: []string{"broken: live/eth0"}})
}

// The base manifest mounts neither the socket of the runtime nor its cache, and its template is absent.
func TestTheCommandDoesNotNeedTheListOfTheRuntime(t *testing.T) {
	t.Parallel()
	h := newGCHost(t, "-gc-grace=0s", "-conflist-template", "/no-such-template")
	h.runPod(t, "live")
	assert.Equal(t, "nothing to do\n", h.runCommand(t, exitOK, "gc", "-dry-run"))
	h.putLease(t, "cnikit", "10.207.13.99", "lost\r\neth0")
	assert.Regexp(t, "^network cnikit: stale: lost/eth0 with 10.207.13.99\n",
		h.runCommand(t, exitFindings, "gc", "-dry-run"))
	assert.Regexp(t, "-result-cache=.* mount .* -cri-socket", h.runCommand(t, exitFailed, "gc", "-exclusive"))
	assert.Len(t, h.leases(t), 3)

	assert.Equal(t, "network cnikit: deleted: lost/eth0 with 10.207.13.99\n", h.runCommand(t, exitOK, "gc"))
	assert.Len(t, h.leases(t), 2)
}
