package remote_test

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// BenchmarkAdd executes the standalone bridge plugin and the uses of an agent in random order, and reports
// the median of each ADD as a ratio to the standalone plugin. "everything" and "ipam" do the same work as
// that plugin; "notices" is "ipam" with a record and a hook. "start" is the limit: thick-plugin answers
// VERSION. All state is on a tmpfs, so the times do not include fsync.
func BenchmarkAdd(b *testing.B) {
	testenv.Kernel(b, testenv.Bridge, testenv.Veth)
	bin, node, pod := programs(b), newNamespace(b), newNamespace(b)
	dir, err := os.MkdirTemp("/dev/shm", "cnikit-bench")
	require.NoError(b, err)
	defer os.RemoveAll(dir)
	socket := filepath.Join(dir, "agent.sock")
	agent := node.Command(b.Context(), filepath.Join(bin, "testagent"), socket, dir)
	require.NoError(b, agent.Start())
	defer func() { _, _ = agent.Process.Kill(), agent.Wait() }()
	awaitAgent(b, socket)

	uses := []struct {
		name, plugin, notify string
		remote               bool
	}{
		{"standalone", "cnikit-bridge", "", false}, {"everything", "thick-plugin", "", false},
		{"ipam", "cnikit-bridge", "", true}, {"notices", "cnikit-bridge", "cnikit-notices", true},
	}
	run := func(use int, command cni.Command, pod *cnitest.Namespace) (took time.Duration) {
		u := uses[use]
		cmd := exec.Command(filepath.Join(bin, u.plugin))
		cmd.Env = []string{
			"CNI_COMMAND=" + string(command), "CNI_CONTAINERID=" + pod.Name(), "CNI_IFNAME=eth0", "CNI_NETNS=" + pod.Path(),
		}
		cmd.Stdin = bytes.NewReader(invocation(command, "", fmt.Sprintf(
			`"isDefaultGateway":true,"mtu":1450,"notify":%q,"agent":{"socket":%q},"ipam":{"type":"cnikit-ipam","remote":%t,"subnet":"10.1.0.0/16","dataDir":%q}`,
			u.notify, socket, u.remote, dir)).Config)
		var out []byte
		err := node.Do(func() (err error) {
			began := time.Now()
			out, err = cmd.Output()
			took = time.Since(began)
			return err
		})
		require.NoError(b, err, "%s", out)
		return took
	}
	run(0, add, newNamespace(b)) // keeps the bridge running
	times := map[string][]time.Duration{}
	for b.Loop() {
		for _, use := range rand.Perm(len(uses)) {
			times[uses[use].name] = append(times[uses[use].name], run(use, add, pod))
			run(use, del, pod)
		}
		times["start"] = append(times["start"], run(1, cni.CommandVersion, pod))
	}
	median := func(name string) float64 {
		return slices.Sorted(slices.Values(times[name]))[len(times[name])/2].Seconds()
	}
	b.ReportMetric(0, "ns/op") // of a whole round
	b.ReportMetric(1000*median("standalone"), "standalone-ms")
	for _, name := range []string{"everything", "ipam", "notices", "start"} {
		b.ReportMetric(median(name)/median("standalone"), name+"-ratio")
	}
}
