package policy

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func tableFor(c Cluster) layout {
	return layout{}.next(Compile("here", c), Config{Bridge: "br0", SkipOwnNode: true})
}

// withoutElements returns all objects but the elements. A rule that is written again has another handle.
func (r *testNode) withoutElements() []nft.Object {
	all, err := nft.Objects(r.node.NS)
	r.must(err)
	return slices.DeleteFunc(all, func(o nft.Object) bool { return o.Kind == nft.KindElement })
}

func TestCheckKernelLeavesNothing(t *testing.T) {
	r := newTestNode(t)
	r.stop()
	before := r.withoutElements()
	r.must(r.node.Do(CheckKernel))
	require.Equal(t, before, r.withoutElements())
}

func TestTryReportsARefusedRule(t *testing.T) {
	r := newTestNode(t)
	content := tableFor(changedShop()).Table
	content.Sets = nil // which its rules need
	k := newKernel(Config{Network: "other", NetNS: r.node.Path()})
	require.ErrorIs(t, k.withTable(func(w *nft.Conn) error { return w.Try(content) }), unix.ENOENT)
}

// The enforcer would hide a refused difference by replacing the table.
func TestUpdatesDoNotReplaceTheTable(t *testing.T) {
	r := newTestNode(t)
	r.stop()
	m := newModel(0, r.Sink())
	r.must(r.kernel.withTable(func(w *nft.Conn) (err error) {
		var have nft.Table
		for range rounds(t, 20, 100) {
			m.step(r.Sink())
			r.must(w.Update(have, r.want.Table))
			have, err = w.Read()
			r.must(err)
			require.True(t, have.Equal(r.want.Table))
		}
		return nil
	}))
}

func TestPodsChangeOnlyElements(t *testing.T) {
	r, c := newTestNode(t), shop()
	r.enforce(c)
	before := r.withoutElements()
	c.Pods = []Pod{podAt(other, "db"), podAt(web, "db"), podAt(outside, "web")}
	r.enforce(c)
	require.True(t, r.read().Equal(tableFor(c).Table))
	require.Equal(t, before, r.withoutElements())
}

func TestLargeTransaction(t *testing.T) {
	testenv.RealRoot(t) // outside of user namespaces, where net.core.wmem_max does not limit a transaction
	r, c := newTestNode(t), large(min(rounds(t, 200, 10000), 50000))
	r.enforce(c)
	require.True(t, r.read().Equal(tableFor(c).Table))
}

func TestRestartTakesTheRulesOver(t *testing.T) {
	r, c := newTestNode(t).wire(TCP, UDP), shop()
	r.enforce(c)
	flow, before := r.flow(addressesOf(farWeb)[0], addressesOf(db)[0]), r.withoutElements()
	for _, step := range []func(){
		r.stop, r.start,
		func() {
			r.Sink().Pods.Replace(c.Pods)
			r.Sink().Namespaces.Replace(nil)
			require.False(t, r.table.Synced())
		},
		func() { r.enforce(c); r.must(r.Wait(t.Context(), attachmentOf(c.Pods[db]))) },
	} {
		step()
		flow.mark++
		require.True(t, flow.answered(patience))
		r.reach(false, addressesOf(other), addressesOf(db), dbPort)
		require.Equal(t, before, r.withoutElements())
	}
	r.stop()
	r.must(Cleanup(t.Context(), r.config), Cleanup(t.Context(), r.config))
	require.Empty(t, r.withoutElements())
	r.reach(true, addressesOf(other), addressesOf(db), dbPort)
}

func TestDriftIsRepaired(t *testing.T) {
	const table = " inet cnikit_policy_cnikit "
	r, want := newTestNode(t), tableFor(shop())
	r.enforce(shop())
	chain := want.rules.isolated[ingress][addressesOf(db)[0]]
	saved := r.run("nft", "list ruleset")
	for _, damage := range []string{
		"flush ruleset",
		"flush table" + table,
		"add table" + table + "{ flags dormant; }",
		"add chain" + table + "ingress { policy drop; }",
		"add chain" + table + "foreign { type filter hook forward priority 5; policy drop; }",
		"insert rule" + table + chain.name + " tcp dport { 1, 2 } accept",
		"flush set" + table + "isolated_ingress_v6",
		"add element" + table + "ingress_v4 { 10.0.1.9 : accept }",
		"add element" + table + chain.allowRules[0].set + "_v4 { 192.0.3.0/24 }",
		"add element" + table + chain.allowRules[2].set + "_v4 { * }",
		"flush ruleset\n" + saved, // administrators save and load rulesets
	} {
		if strings.Contains(damage, "{ * }") && testenv.Before(5, 13) { // the kernel has no catch-all elements
			continue
		}
		r.run("nft", damage)
		require.Eventually(t, func() bool { return r.read().Equal(want.Table) }, patience, 5*time.Millisecond, damage)
		require.Len(t, r.run("nft", "list ruleset"), len(saved), damage) // the order of objects varies
	}
}

// A pod's link goes before its Pod does, and changes the isolated ports without a change of the rules.
func TestADeletedPodIsNotDrift(t *testing.T) {
	for name, option := range map[string]func(*Config){"bridge": func(*Config) {}, "routed": routed} {
		t.Run(name, func(t *testing.T) {
			r := newTestNode(t, ownNode, option).wire()
			r.enforce(Cluster{
				Pods:     []Pod{podAt(db, "db"), podAt(web, "web")},
				Policies: []Policy{{Namespace: shop().Pods[db].Namespace, Ingress: &Isolation{}, Egress: &Isolation{}}},
			})
			require.Zero(t, rig.Repairs(t, r.engine))

			port := fmt.Sprint("port", db)
			require.Contains(t, r.run("nft", "list ruleset"), port)
			r.must(r.node.Conn.DelLink(r.node.Link(port)))
			require.Zero(t, rig.Repairs(t, r.engine))
			require.NotContains(t, r.run("nft", "list ruleset"), port)

			damage := "flush set bridge cnikit_policy_cnikit egress_ports"
			if r.config.Bridge == "" {
				damage = "flush set inet cnikit_policy_cnikit " + egressLinks
			}
			r.run("nft", damage)
			require.EqualValues(t, 1, rig.Repairs(t, r.engine))
		})
	}
}

// If each observation of a drain looked like the one before, the engine would take the writes for ineffective.
func TestEachDeletedPodIsAnotherDifference(t *testing.T) {
	r := newTestNode(t).wire()
	r.enforce(Cluster{
		Pods:     []Pod{podAt(db, "db"), podAt(web, "web")},
		Policies: []Policy{{Namespace: shop().Pods[db].Namespace, Ingress: &Isolation{}}},
	})
	r.stop()

	var differences []layout
	for _, pod := range []int{db, web} {
		r.must(r.node.Conn.DelLink(r.node.Link(fmt.Sprint("port", pod))))
		found, err := r.kernel.Observe(t.Context())
		r.must(err)

		have := found[r.config.table()]
		require.True(t, have.portsDrifted && r.want.onlyLinksChanged(have))
		r.must(r.kernel.Apply(t.Context(), r.config.table(), r.want, &have))
		differences = append(differences, have)
	}
	require.NotEqual(t, differences[0], differences[1])
}

// The rules keep their comments, so only the listing of nft(8) shows the result.
func TestEditedRulesAreRepaired(t *testing.T) {
	testenv.Long(t)
	r := newTestNode(t)
	r.enforce(shop())
	// the order of objects varies
	lines := func() []string { return slices.Sorted(strings.Lines(r.run("nft", "list ruleset"))) }
	saved, want := r.run("nft", "list ruleset"), lines()
	repaired := func(damage string) {
		r.run("nft", damage)
		require.Eventually(t, func() bool { return slices.Equal(want, lines()) }, patience, 5*time.Millisecond, damage)
	}
	handle := regexp.MustCompile(`"isolated pods" # handle (\d+)`).FindStringSubmatch(r.run("nft", "-a",
		"list chain inet cnikit_policy_cnikit ingress"))
	repaired("replace rule inet cnikit_policy_cnikit ingress handle " + handle[1] + ` accept comment "isolated pods"`)
	for _, edit := range [][2]string{
		{" drop comment", " accept comment"},
		{" drop comment", " limit rate 1/hour drop comment"},
		{fmt.Sprint("dport ", dbPort), "dport 1"},
		{"@isolated_ingress_v4 counter", "@isolated_egress_v4 counter"},
		{"@isolated_ingress_v4 counter", "!= @isolated_ingress_v4 counter"},
		{" counter packets 0 bytes 0 drop", " drop"},
		{"daddr @isolated_ingress_v4", "saddr @isolated_ingress_v4"},
		{"ct state related", "ct state related,new"},
		{"ct direction reply", "ct direction original"},
	} {
		require.Contains(t, saved, edit[0])
		repaired("flush ruleset\n" + strings.Replace(saved, edit[0], edit[1], 1))
	}
}

const traceeEnv = "CNIKIT_TEST_POLICY_VICTIM"

// changedShop differs from shop in chains, sets and elements.
func changedShop() Cluster {
	c := shop()
	c.Policies[0].Pods, c.Policies[0].Ingress.Allow[0].Peers = nil, []Peer{{Pods: app("other")}}
	return c
}

// init is the process that TestKillAtEveryStep traces. Only init runs on the first thread for certain.
func init() {
	if os.Getenv(traceeEnv) == "" {
		return
	}
	k, have, want := newKernel(Config{}), tableFor(shop()), tableFor(changedShop())
	k.report = func(layout, error) {}
	_ = unix.Tgkill(os.Getpid(), unix.Gettid(), unix.SIGWINCH)
	_ = k.Apply(context.Background(), "", want, &have)
	unix.Exit(0)
}

// killAt kills an update at the nth entry or exit of a system call. It returns false if the update ends before.
func (r *testNode) killAt(n int) (killed bool) {
	r.must(r.node.Do(func() error {
		child := exec.Command("/proc/self/exe")
		child.Env, child.SysProcAttr = []string{traceeEnv + "=1"}, &syscall.SysProcAttr{Ptrace: true}
		r.must(child.Start())
		defer child.Wait() //nolint:errcheck // it is killed or reaped
		for began := false; ; {
			var status unix.WaitStatus
			if _, err := unix.Wait4(child.Process.Pid, &status, 0, nil); err != nil || !status.Stopped() {
				return err
			}
			resume := unix.PtraceCont
			began = began || status.StopSignal() == unix.SIGWINCH
			if began {
				resume, n = unix.PtraceSyscall, n-1
			}
			killed = n < 0
			if killed {
				return child.Process.Kill()
			}
			r.must(resume(child.Process.Pid, 0))
		}
	}))
	return killed
}

func TestKillAtEveryStep(t *testing.T) {
	r := newTestNode(t)
	r.stop()
	before, after, stride := tableFor(shop()), tableFor(changedShop()), 5
	if testenv.Everything(t) {
		stride = 1
	}
	outcomes := map[bool]int{}
	for n, killed := 0, true; killed; n += stride {
		r.must(r.kernel.Apply(t.Context(), "", before, nil))
		killed = r.killAt(n)
		have := r.read()
		require.True(t, have.Equal(before.Table) || have.Equal(after.Table), "step %d", n)
		if killed {
			outcomes[have.Equal(after.Table)]++
		}
	}
	require.Len(t, outcomes, 2)
	t.Logf("old rules %d times, new rules %d times", outcomes[false], outcomes[true])
}
