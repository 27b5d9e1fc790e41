package cluster_test

import (
	"bufio"
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
	"github.com/cnikit/cnikit/internal/test/e2e/cluster/home"
)

// replaced returns another path for one program.
type replaced struct {
	cluster.Binaries
	name, program string
}

func (r replaced) Path(name string) string {
	if name == r.name {
		return r.program
	}
	return r.Binaries.Path(name)
}

func one() []cluster.NodeOptions { return []cluster.NodeOptions{{Name: "node1"}} }

func TestStartNamesTheFault(t *testing.T) {
	set := replaced{}
	for name, c := range map[string]struct {
		o    cluster.Options
		want string
	}{
		"binaries": {cluster.Options{Nodes: one()}, "Binaries must specify where"},
		"nodes":    {cluster.Options{Binaries: set}, "Nodes has 0 entries"},
		"name":     {cluster.Options{Binaries: set, Nodes: []cluster.NodeOptions{{Name: "a/b"}}}, `"a/b" is not a DNS label`},
		"twice":    {cluster.Options{Binaries: set, Nodes: append(one(), one()...)}, `two nodes are called "node1"`},
		"proxy": {
			cluster.Options{Binaries: set, Nodes: one(), Proxy: "ipvs"},
			`Proxy is "ipvs", want "nftables", "iptables" or nothing`,
		},
		"DNS": {cluster.Options{Binaries: set, Nodes: one(), DNS: true}, "DNS needs kube-proxy"},
		"containerd": {
			cluster.Options{Binaries: set, Nodes: []cluster.NodeOptions{{Name: "a", Containerd: "1.7"}}},
			`wants containerd "1.7"`,
		},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := cluster.Start(t.Context(), c.o)
			require.ErrorContains(t, err, c.want)
		})
	}
}

func TestStartFailsWithTheLogOfTheEndedProgram(t *testing.T) {
	set, dir, before := programs(t), newDir(t), look(t)
	broken := replaced{set, "kube/kube-apiserver", testTool(t, "ls")}
	_, err := cluster.Start(t.Context(), cluster.Options{Binaries: broken, Nodes: one(), Dir: dir})
	require.ErrorContains(t, err, "kube-apiserver ended: exit status 2")
	require.ErrorContains(t, err, "unrecognized option '--etcd-servers")
	requireNothing(t, dir, nil, before)
}

func TestStartCancelled(t *testing.T) {
	set, dir, before := programs(t), newDir(t), look(t)
	ctx, cancel := context.WithCancel(t.Context())
	var ids []string
	go func() {
		defer cancel()
		serves := func(file string) bool {
			command, _ := os.ReadFile(filepath.Join(filepath.Dir(file), "cmdline")) // the process may have ended
			return strings.Contains(string(command), "kube-apiserver")
		}
		for ctx.Err() == nil && !slices.ContainsFunc(mentioned(t, dir+"/"), serves) {
			time.Sleep(10 * time.Millisecond)
		}
		ids = clusters(t, dir)
	}()
	_, err := cluster.Start(ctx, cluster.Options{Binaries: set, Nodes: one(), Dir: dir})
	require.ErrorIs(t, err, context.Canceled)
	require.Len(t, ids, 1)
	requireNothing(t, dir, ids, before)
}

// The cancelled step is a killed command, or a step that does not check the context.
func TestStartCancelledEarly(t *testing.T) {
	set, dir, before := programs(t), newDir(t), look(t)
	for after := range 10 {
		ctx, cancel := context.WithTimeoutCause(t.Context(), time.Duration(5+10*after)*time.Millisecond, errAskedToStop)
		_, err := cluster.Start(ctx, cluster.Options{Binaries: set, Nodes: one(), Dir: dir})
		cancel()
		require.ErrorIs(t, err, errAskedToStop)
	}
	requireNothing(t, dir, nil, before)
}

var errAskedToStop = errors.New("asked to stop")

func TestKilledProcessLeavesNothing(t *testing.T) {
	t.Parallel()
	programs(t)
	dir, before := newDir(t), look(t)
	victim := exec.CommandContext(t.Context(), os.Args[0])
	victim.Env = append(os.Environ(), victimDir+"="+dir)
	out, err := victim.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, victim.Start())
	line, err := bufio.NewReader(out).ReadString('\n')
	require.NoError(t, err)
	require.Equal(t, "started\n", line)

	require.NoError(t, home.Sweep(t.Context(), dir))
	ids := clusters(t, dir)
	require.Len(t, ids, 1, "a cluster that runs is left alone")
	require.NotEmpty(t, mentioned(t, filepath.Join(dir, ids[0])))

	require.NoError(t, victim.Process.Kill())
	assert.Error(t, victim.Wait())
	require.Eventually(t, func() bool { return len(clusters(t, dir))+len(mentioned(t, dir)) == 0 },
		limit, 10*time.Millisecond, "the janitor removes it, and ends")
	requireNothing(t, dir, ids, before)
}

func testTool(t *testing.T, name string) string {
	t.Helper()
	path, err := exec.LookPath(name)
	require.NoError(t, err)
	return path
}
