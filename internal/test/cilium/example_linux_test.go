package cilium

import (
	"bytes"
	"errors"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const programsVariable = "CNIKIT_PROGRAMS"

// TestTheirExample runs Cilium's examples/datapath-plugin, as its module has it, on cnikit-agent.
func TestTheirExample(t *testing.T) {
	testenv.Guest(t)
	dir := t.TempDir()
	build := exec.CommandContext(t.Context(), "go", "build", "-ldflags=-w", "-o", dir,
		"github.com/cilium/cilium/examples/datapath-plugin")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	out, err := build.CombinedOutput()
	require.NoError(t, err, "%s", out)
	t.Run("build", func(t *testing.T) {
		t.Chdir("../../..") // the programs have the requirements of the SDK, and other tests have built them
		for name, program := range map[string]string{"agent": "agent", "bridge": "bridge", "ipam": "bridge"} {
			built := testenv.Build(t, "github.com/cnikit/cnikit/examples/bridge-vxlan/cnikit-"+program)
			require.NoError(t, os.WriteFile(filepath.Join(dir, "cnikit-"+name), must(os.ReadFile(built))(t), 0o700))
		}
	})
	guest.Test(t, "^TestExampleOnTheAgent$", guest.Options{
		Kernel: "6.12", Host: true, Memory: 1024, Env: []string{programsVariable + "=" + dir},
	})
}

func TestExampleOnTheAgent(t *testing.T) {
	testenv.InGuest(t)
	bin, dir := os.Getenv(programsVariable), "/run/test"
	node, pod := must(cnitest.NewNamespace())(t), must(cnitest.NewNamespace())(t)
	underlay := must(cnitest.NewUnderlay(must(cnitest.NewNamespace())(t), 1500))(t)
	require.NoError(t, errors.Join(
		underlay.Join(t.Context(), node, "eth0", netip.MustParsePrefix("192.0.2.1/24")),
		os.MkdirAll(dir+"/extensions/example", 0o755),
		os.WriteFile(dir+"/nodes.json", []byte(`{"version": 1, "nodes": [
			{"name": "a", "uid": "a", "created": "2025-01-01T00:00:00Z", "podCIDRs": ["10.244.1.0/24"], "addresses": ["192.0.2.1"]}]}`), 0o600),
		os.WriteFile("/sys/kernel/tracing/trace", nil, 0),
	))
	start := func(program string, args ...string) {
		var log bytes.Buffer
		cmd := node.Command(t.Context(), filepath.Join(bin, program), args...)
		cmd.Stderr = &log
		require.NoError(t, cmd.Start())
		t.Cleanup(func() {
			_ = cmd.Wait()
			if t.Failed() {
				t.Logf("%s:\n%s", program, &log)
			}
		})
	}
	start("datapath-plugin", "-unix-socket-path", dir+"/extensions/example/plugin.sock")
	start("cnikit-agent", "run", "-node=a", "-topology", dir+"/nodes.json", "-conf-dir", dir+"/net.d", "-http=",
		"-data-dir", dir+"/data", "-status-file", dir+"/status.json", "-masquerade=false", "-extensions=directory",
		"-extension-dir", dir+"/extensions", "-extension-policy=Always", "-extension-points=pod,overlay,device,xdp",
		"-extension-cgroup=/sys/fs/cgroup")

	var address netip.Addr
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		list, err := chain.LoadNetwork(dir+"/net.d", "cnikit")
		require.NoError(c, err)
		runner := chain.Runner{Path: []string{bin}, CacheDir: dir + "/cache", Executor: node.Executor(cni.Exec{})}
		result, err := runner.Add(t.Context(), list, chain.Attachment{
			ContainerID: "web", NetNS: pod.Path(), IfName: "eth0", Args: cni.Args{
				{Key: "IgnoreUnknown", Value: "1"}, {Key: "K8S_POD_NAMESPACE", Value: "shop"}, {Key: "K8S_POD_NAME", Value: "web"},
			},
		})
		require.NoError(c, err)
		address = result.IPs[0].Address.Addr()
	}, 2*time.Minute, time.Second)

	// The hooks of the example write a line to the kernel's trace for each packet.
	const pings = 5
	for range pings {
		must(node.Ping(t.Context(), cnitest.Ping{To: address, Timeout: time.Minute}))(t)
	}
	trace := must(os.ReadFile("/sys/kernel/tracing/trace"))(t)
	for _, hook := range []string{"before %s to_pod", "after %s to_pod", "before %s from_pod", "after %s from_pod"} {
		lines := regexp.MustCompile(strings.Replace(hook, "%s", `lxc/shop/web/\S+`, 1)).FindAll(trace, -1)
		t.Logf("%d lines such as %q", len(lines), lines[:min(len(lines), 1)])
		assert.GreaterOrEqual(t, len(lines), pings, "%s in\n%s", hook, trace)
	}
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		out, err := exec.Command(filepath.Join(bin, "cnikit-agent"), "status", "-status-file", dir+"/status.json").Output()
		require.NoError(c, err)
		assert.Regexp(c, `\nexample +Always +- +up +attached=5\n`, string(out))
		assert.Regexp(c, `\npod/shop/web +\S+ +ready +to_pod +example/pre +pre +([5-9]|\d\d+) +0\n`, string(out))
		assert.NotRegexp(c, "warning: .*extension", string(out))
	}, time.Minute, time.Second)
	require.NoError(t, must(net.Dial("udp4", "127.0.0.1:9"))(t).Close())
	require.Contains(t, string(must(os.ReadFile("/sys/kernel/tracing/trace"))(t)), "before socket cil_sock4_connect()")
}
