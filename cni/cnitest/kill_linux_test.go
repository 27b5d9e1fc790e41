//go:build amd64 || arm64

package cnitest

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// filing returns an IPAM plugin, in shell, that stores a file per attachment; add and del
// are its commands for the file. DIR is the directory of the files, ID the name of the
// attachment.
func filing(t *testing.T, add, del string) Target {
	t.Helper()
	testenv.NetAdmin(t)
	dir, state := t.TempDir(), t.TempDir()
	text := strings.NewReplacer("DIR", state, "ID", "$CNI_CONTAINERID").Replace(`#!/bin/sh
cat >/dev/null
case $CNI_COMMAND in
VERSION) echo '{"cniVersion": "1.1.0", "supportedVersions": ["1.0.0"]}' ;;
ADD) ` + add + `
	echo '{"cniVersion": "1.0.0", "ips": [{"address": "192.0.2.1/24"}]}' ;;
DEL) ` + del + ` ;;
esac
`)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "filing"), []byte(text), 0o755))
	return Target{
		Plugin: "filing", Path: []string{dir}, Dirs: []string{state}, Profile: ProfileIPAM,
		Config: []byte(`{"name": "net", "type": "filing"}`),
	}
}

// outcome runs one case, which kills at all moments without a time limit.
func outcome(t *testing.T, target Target, o Options) Outcome {
	t.Helper()
	o.Seed, o.Timeout = 1, time.Minute
	x, err := newSuite(t.Context(), target, o, context.WithTimeout)
	require.NoError(t, err)
	defer x.close()
	x.killBudget = 5 * time.Minute
	outcomes := x.runAll(t.Context())
	require.Len(t, outcomes, 1)
	require.Empty(t, x.notes)
	return outcomes[0]
}

var (
	killsADD = Options{Run: "^faults/killed-add$"}
	killsDEL = Options{Run: "^faults/killed-del$"}
)

func TestKilledADD(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	const add = "echo ID >DIR/new-ID; mv DIR/new-ID DIR/ID"
	o := outcome(t, filing(t, add, "rm -f DIR/ID DIR/new-ID"), killsADD)
	require.Equal(t, Kept, o.Verdict, o.Seen)

	o = outcome(t, filing(t, add, "rm -f DIR/ID"), killsADD)
	require.Equal(t, Warned, o.Verdict)
	require.Contains(t, o.Seen, ": write ", "killed between the creation of the file and the write to it")
	require.Contains(t, o.Seen, "(change 2 of 3), and likewise at 1 more kill point: after DEL, the state differs",
		"and before it is renamed")
	require.Contains(t, o.Seen, "/new-")

	o = outcome(t, filing(t, "set -C; echo ID >DIR/new-ID || exit 1; mv DIR/new-ID DIR/ID", "rm -f DIR/ID"), killsADD)
	require.Equal(t, Warned, o.Verdict, "the second ADD is refused")

	o = outcome(t, filing(t, add, "rm DIR/ID"), killsADD)
	require.Contains(t, o.Seen, "(change 1 of 3), and likewise at 2 more kill points: DEL fails: exit status 1")
}

// TestKilledWhereDELRemovesNothing checks that the remains of every attachment, with
// another address each time, are not attributed to the kill.
func TestKilledWhereDELRemovesNothing(t *testing.T) {
	t.Parallel()
	nsenter, ip := testenv.Tool(t, "nsenter"), testenv.Tool(t, "ip")
	const random = "$(od -An -N2 -tu1 /dev/urandom | tr -s ' ' .)/32"
	o := outcome(t, filing(t, nsenter+" --net=$CNI_NETNS "+ip+" addr add 10.9"+random+" dev lo", ":"), killsADD)
	require.Equal(t, Kept, o.Verdict, o.Seen)
}

// TestKills checks the number of kills. Each kill is followed by a DEL, and by another DEL
// for the ADD that tests the recovery.
func TestKills(t *testing.T) {
	t.Parallel()
	count := filepath.Join(t.TempDir(), "count")
	target := filing(t, "echo ID >DIR/new-ID; mv DIR/new-ID DIR/ID", "rm -f DIR/ID DIR/new-ID; echo >>"+count)
	o := outcome(t, target, Options{Run: killsADD.Run, Kills: 2}) // without a note, because the limit was requested
	require.Equal(t, Kept, o.Verdict, o.Seen)
	dels, err := os.ReadFile(count)
	require.NoError(t, err)
	require.Len(t, dels, 2+2*2)
}

func TestThinCoverageIsInconclusive(t *testing.T) {
	t.Parallel()
	run := func(limit time.Duration) (Outcome, []string) {
		target := filing(t, "echo ID >DIR/new-ID; mv DIR/new-ID DIR/ID", "rm -f DIR/ID DIR/new-ID")
		x, err := newSuite(t.Context(), target, Options{Run: killsADD.Run, Timeout: 3 * time.Minute}, context.WithTimeout)
		require.NoError(t, err)
		defer x.close()
		require.Equal(t, []time.Duration{time.Minute, 12 * time.Minute}, []time.Duration{x.killBudget, x.killLimit})

		x.killBudget, x.killLimit = 0, limit
		o := x.runAll(t.Context())[0]
		return o, x.notes
	}

	o, _ := run(0)
	require.Equal(t, FailedToRun, o.Verdict)
	require.Contains(t, o.Reason, "inconclusive")

	o, notes := run(time.Hour)
	require.Equal(t, Kept, o.Verdict)
	require.Contains(t, notes[0], "2 of 4 possible points")
}

func TestKilledDEL(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	const add = "touch DIR/lease-ID DIR/ID"
	o := outcome(t, filing(t, add, "[ -e DIR/ID ] && rm -f DIR/lease-ID; rm -f DIR/ID"), killsDEL)
	require.Equal(t, Kept, o.Verdict, o.Seen)

	o = outcome(t, filing(t, add, "[ -e DIR/ID ] && rm DIR/ID && rm DIR/lease-ID; exit 0"), killsDEL)
	require.Equal(t, Warned, o.Verdict)
	require.Regexp(t, "^killed before rm: remove .*/lease-[0-9a-f]+ \\(change 2 of 2\\): after DEL, the state differs",
		o.Seen)
}

// TestKilledWithoutTracing covers systems that refuse ptrace.
func TestKilledWithoutTracing(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	x, err := newSuite(t.Context(), filing(t, "touch DIR/ID; sleep 1000", "rm -f DIR/ID"),
		Options{Seed: 1}, context.WithTimeout)
	require.NoError(t, err)
	defer x.close()
	p, err := x.newEnv(t.Context(), "timed")
	require.NoError(t, err)
	defer p.close()
	a := p.container()
	before := p.snapshot(a)
	require.Equal(t, "killed 3s after its start", p.kill(p.request(cni.CommandAdd, a), moment{delay: 3 * time.Second}, 0),
		"it has begun by then")
	require.NotEmpty(t, before.Diff(p.snapshot(a)))
	left, err := p.node.Processes()
	require.NoError(t, err)
	require.Empty(t, left)
	require.Empty(t, p.cleanUp(a, before, killPlan{}))
}

func TestObjectKey(t *testing.T) {
	x := &suite{dir: "/x"}
	p := &caseEnv{suite: x, caseDir: "/x/1"}
	for line, want := range map[string]string{
		"+ node: link br0 bridge mtu 1500 up":              "+ node: link br0",
		"+ node: file /x/1/state/net drwxr-xr-x":           "+ node: file {{dir}}/net",
		"+ node: fdb 02:00:00:00:00:01 dev vx0 master br0": "+ node: fdb MAC dev vx0 master br0",
		"- node: addr 2001:db8::1/64 dev br0 scope 0":      "- node: addr 2001:db8::1/64 dev br0 scope 0",
	} {
		require.Equal(t, want, p.objectKey(line))
	}
}

// TestTablesOfIptables checks that a plugin is not blamed for the tables that iptables -L
// leaves.
func TestTablesOfIptables(t *testing.T) {
	nft := testenv.Tool(t, "nft")
	x, err := newSuite(t.Context(), filing(t, ":", ":"), Options{}, context.WithTimeout)
	require.NoError(t, err)
	defer x.close()
	p, err := x.newEnv(t.Context(), "tables")
	require.NoError(t, err)
	defer p.close()
	for rules, want := range map[string]string{
		"add table ip6 nat; add table ip filter":        "",
		"add table ip mangle; add chain ip mangle left": "+ node: nft chain ip mangle left",
		"add table ip left":                             "+ node: nft table ip left",
	} {
		before := p.snapshot()
		require.NoError(t, p.node.Command(t.Context(), nft, rules).Run())
		require.Equal(t, want, before.Diff(p.snapshot()))
	}
}
