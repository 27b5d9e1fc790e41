package cnitest_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// The tests of this file check that a fault is reported by its own case, and that affected
// cases are skipped and name that case.

// attaching answers ADD with an address that it does not set on an interface, and succeeds
// for all other commands.
func attaching() *cnitest.Scripted {
	return &cnitest.Scripted{Replies: map[cni.Command]cnitest.Reply{cni.CommandAdd: {
		Stdout: `{"cniVersion": "1.1.0", "ips": [{"address": "10.1.2.3/24"}]}`,
	}}}
}

// switchedOff creates the interface with its address, but does not set it up.
func switchedOff() cni.Handler {
	return handler{attaching(), func(inv cni.Invocation, out []byte, err error) ([]byte, error) {
		if inv.Command != cni.CommandAdd {
			return out, err
		}
		ns, err := netns.Open(inv.NetNS)
		if err != nil {
			return nil, err
		}
		conn, err := nl.OpenIn(ns)
		if err != nil {
			return nil, errors.Join(err, ns.Close())
		}
		defer conn.Close()
		attrs := netlink.NewLinkAttrs()
		attrs.Name = inv.IfName
		return out, errors.Join(conn.AddLink(&netlink.Veth{LinkAttrs: attrs, PeerName: "peer"}), ns.Close())
	}}
}

func examineAttaching(t *testing.T, h cni.Handler, run string) *cnitest.Report {
	t.Helper()
	testenv.Kernel(t, testenv.Veth)
	r, err := cnitest.Examine(t.Context(), cnitest.Target{Config: []byte(`{"type": "attaching"}`), Handler: h},
		cnitest.Options{Run: run, Seed: 1})
	require.NoError(t, err)
	return r
}

func skipped(r *cnitest.Report, id string) string {
	for _, o := range r.Outcomes {
		if o.ID() == id && o.Verdict == cnitest.Skipped {
			return o.Reason
		}
	}
	return ""
}

func TestBlamesThePluginForItsInterface(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	for name, c := range map[string]struct {
		h       cni.Handler
		about   string
		skipped []string
	}{
		"absent": {attaching(), "add/creates-interface", []string{
			"check/changed-by-others", "check/interface-gone", "check/interface-down", "check/address-gone",
			"faults/interface-removed", "faults/interface-renamed",
		}},
		"down": {switchedOff(), "add/interface-up", []string{"check/changed-by-others"}},
	} {
		t.Run(name, func(t *testing.T) {
			r := examineAttaching(t, c.h, "^(add/(creates|interface-up)|del/leaves|check/|faults/interface)")
			assert.Empty(t, verdicts(r, cnitest.FailedToRun))
			assert.Contains(t, caught(r), c.about)
			for _, id := range c.skipped {
				assert.Contains(t, skipped(r, id), "see "+c.about, id)
			}
		})
	}
}

// TestBlamesADDForFailing checks that a failing ADD is not reported as a lost race.
func TestBlamesADDForFailing(t *testing.T) {
	t.Parallel()
	r := examineAttaching(t, &cnitest.Scripted{}, "^(protocol/result|chaining/|concurrency/)")
	assert.Equal(t, []string{"protocol/result"}, caught(r))
	for _, id := range []string{"chaining/behind-another", "concurrency/add", "concurrency/del", "concurrency/storm"} {
		assert.Contains(t, skipped(r, id), "needs attaching ADD to work", id)
	}
}

// TestBlamesAResultThatCannotBeRead checks that the skipped cases name the fault of the
// result.
func TestBlamesAResultThatCannotBeRead(t *testing.T) {
	t.Parallel()
	const result = `{"cniVersion": "1.1.0", "ips": {"address": "10.1.2.3/24"}}`
	h := &cnitest.Scripted{Replies: map[cni.Command]cnitest.Reply{cni.CommandAdd: {Stdout: result}}}
	r := examineAttaching(t, h, "^(results/1.1.0|del/repeated|add/creates-interface)$")
	for _, id := range []string{"del/repeated", "add/creates-interface"} {
		assert.Regexp(t,
			"needs an ADD with a result that can be read: .*ips.*; see results/1.1.0$", skipped(r, id))
	}
}

// TestBlamesDEL checks that a failing second DEL is not reported as a race or as a fault
// with prevResult, and that the remains of one container explain the remains of many.
func TestBlamesDEL(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	testenv.NetAdmin(t)
	for fault, c := range map[string]struct {
		about   string
		skipped []string
	}{
		"second-del-fails": {"del/repeated", []string{"concurrency/del-of-one", "faults/previous-nonsense"}},
		"del-in-namespace-leaves-file": {
			"del/leaves-nothing", []string{"concurrency/del", "concurrency/storm", "concurrency/del-of-one"},
		},
	} {
		t.Run(fault, func(t *testing.T) {
			run := "^(" + strings.Join(append(c.skipped, c.about), "|") + ")$"
			r, err := cnitest.Examine(t.Context(), brokenTarget(t, "chained", fault), cnitest.Options{Run: run, Seed: 1})
			require.NoError(t, err)
			assert.Equal(t, []string{c.about}, caught(r))
			for _, id := range c.skipped {
				assert.Contains(t, skipped(r, id), "see "+c.about, id)
			}
		})
	}
}

// patient does not answer ADD while the delegate is missing; it creates the file sign then.
type patient struct {
	cni.Handler
	sign string
}

func (h patient) Handle(ctx context.Context, inv cni.Invocation) ([]byte, error) {
	if _, err := os.Stat(filepath.Join(inv.Path[0], "pool")); err != nil && inv.Command == cni.CommandAdd {
		if err := os.WriteFile(h.sign, nil, 0o600); err != nil {
			return nil, err
		}
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return h.Handler.Handle(ctx, inv)
}

// TestLateAnswerIsNotAFailure checks that a late answer is not treated as a failure
// that STATUS must report.
func TestLateAnswerIsNotAFailure(t *testing.T) {
	t.Parallel()
	testenv.NetAdmin(t)
	dir := t.TempDir()
	require.NoError(t, attaching().Install(dir, "pool"))
	sign := filepath.Join(t.TempDir(), "hangs")
	r, err := cnitest.ExamineHanging(t.Context(), cnitest.Target{
		Config: []byte(`{"type": "attaching", "ipam": {"type": "pool"}}`), Path: []string{dir},
		Handler: patient{attaching(), sign},
	}, cnitest.Options{Run: "^(protocol/result|status/delegate-missing)$", Seed: 1}, sign)
	require.NoError(t, err)
	assert.Equal(t, []string{"status/delegate-missing"}, verdicts(r, cnitest.FailedToRun))
	assert.Contains(t, r.Outcomes[1].Reason, "no answer within")
}

// mute is a plugin that answers VERSION, and by default ADD; it does not answer COMMANDS.
// It records its calls.
const mute = `#!/bin/sh
case $CNI_COMMAND in
VERSION) echo '{"cniVersion": "1.1.0", "supportedVersions": ["1.1.0"]}'; exit ;;
esac
echo "$CNI_COMMAND" >>CALLS
case $CNI_COMMAND in
HANGS) : >CALLS.hangs; exec sleep 60 ;;
ADD) echo '{"cniVersion": "1.1.0", "ips": [{"address": "192.0.2.1/24"}]}' ;;
esac
`

// examineMute runs the cases on a plugin that hangs, and returns the calls of the plugin.
func examineMute(t *testing.T, hangs string, o cnitest.Options) (*cnitest.Report, []string) {
	t.Helper()
	testenv.NetAdmin(t)
	dir := t.TempDir()
	calls := filepath.Join(t.TempDir(), "calls")
	script := strings.NewReplacer("HANGS", hangs, "CALLS", calls).Replace(mute)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "mute"), []byte(script), 0o755))
	o.Seed = 1
	r, err := cnitest.ExamineHanging(t.Context(), cnitest.Target{
		Config: []byte(`{"name": "net", "type": "mute"}`), Path: []string{dir}, Profile: cnitest.ProfileIPAM,
	}, o, calls+".hangs")
	require.NoError(t, err)
	made, err := os.ReadFile(calls)
	require.NoError(t, err)
	return r, strings.Fields(string(made))
}

// TestHangingADD checks that one case reports the fault, and that the others do not wait.
func TestHangingADD(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	r, calls := examineMute(t, "*", cnitest.Options{})
	assert.Contains(t, caught(r), "protocol/result")
	for _, o := range r.Outcomes {
		if o.ID() == "protocol/result" {
			assert.Contains(t, o.Seen, "ADD: no answer within")
		}
	}
	assert.Contains(t, r.Notes,
		"mute ADD gave no answer within 30s; if the plugin is just slow, raise -timeout or Options.Timeout")
	assert.Contains(t, skipped(r, "add/repeated"),
		"needs mute ADD to work, and it hangs: no answer within 30s; see protocol/result")
	assert.Contains(t, skipped(r, "faults/killed-add"), "it hangs")
	assert.Contains(t, skipped(r, "concurrency/storm"), "it hangs")
	assert.Empty(t, verdicts(r, cnitest.FailedToRun))
	made := map[string]int{}
	for _, call := range calls {
		made[call]++
	}
	assert.Equal(t, 1, made["ADD"], "%v", calls)
	assert.LessOrEqual(t, len(calls), 20, "%v", calls)
}

// TestHangingDEL checks that cases without a DEL still run.
func TestHangingDEL(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	r, calls := examineMute(t, "DEL", cnitest.Options{Run: "^(protocol|add|del|concurrency)/"})
	assert.Contains(t, caught(r), "del/succeeds")
	assert.Contains(t, verdicts(r, cnitest.Kept), "protocol/result")
	for _, id := range []string{"del/repeated", "concurrency/del", "concurrency/storm"} {
		assert.Contains(t, skipped(r, id), "needs mute DEL to work, and it hangs: no answer within 30s; see del/succeeds", id)
	}
	made := 0
	for _, call := range calls {
		if call == "DEL" {
			made++
		}
	}
	assert.LessOrEqual(t, made, 3, "%v", calls)
}

// TestHangWithoutItsOwnCase checks that a plugin that was not examined is not
// reported as correct.
func TestHangWithoutItsOwnCase(t *testing.T) {
	t.Parallel()
	r, calls := examineMute(t, "ADD", cnitest.Options{Run: "^(add|del)/"})
	assert.Equal(t, cnitest.FailedToRun, r.Verdict())
	assert.Equal(t, 1, r.Count(cnitest.FailedToRun))
	assert.Contains(t, skipped(r, "del/repeated"), "needs mute ADD to work, and it hangs: no answer within 30s")
	assert.Equal(t, "ADD", strings.Join(calls, " ")[:3])
	assert.LessOrEqual(t, len(calls), 4, "%v", calls)
}

// TestHangsAllOfASudden checks that a call without an answer makes the run incomplete, and that
// no case waits after three consecutive ones.
func TestHangsAllOfASudden(t *testing.T) {
	t.Parallel()
	const afterTwo = `$([ $CNI_COMMAND$CNI_IFNAME = ADDeth0 ] && ! mkdir "$0.added" 2>/dev/null && echo ADD)`
	r, calls := examineMute(t, afterTwo, cnitest.Options{Run: "^(protocol/result|del/)"})
	assert.Contains(t, verdicts(r, cnitest.Kept), "protocol/result")
	assert.Equal(t, 3, r.Count(cnitest.FailedToRun))
	assert.Equal(t, []string{"ADD", "ADD", "ADD", "ADD", "ADD"},
		slices.DeleteFunc(calls, func(c string) bool { return c != "ADD" }))
}

// TestConfigurationsOfOlderVersions checks that the cases for later versions are skipped,
// and that a plugin of the version passes the others.
func TestConfigurationsOfOlderVersions(t *testing.T) {
	testenv.Long(t)
	testenv.Kernel(t, testenv.Bridge, testenv.Veth)
	o := cnitest.Options{
		Run: "^(results|status|gc)/|^check/silent$|^delegation/(gc|status|result)|" +
			"^faults/(delegate-slow|state-read-only-status)$",
		Seed: 1, Parallel: true, Timeout: time.Minute,
	}
	if testenv.Scale(t, 1) > 1 {
		o.Run = ""
	}
	for version, skips := range map[string][]string{
		"0.1.0": {"results/interfaces", "results/sandbox", "check/silent", "status/ready", "gc/succeeds", "delegation/gc"},
		"0.3.1": {"check/silent", "status/ready", "gc/succeeds", "delegation/gc"},
		"1.0.0": {"status/ready", "gc/succeeds", "delegation/status", "faults/state-read-only-status"},
	} {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			target := brokenTarget(t, "bridge", "")
			target.Config = append([]byte(`{"cniVersion": "`+version+`", `), target.Config[1:]...)
			r, err := cnitest.Examine(t.Context(), target, o)
			require.NoError(t, err)
			for _, o := range r.Outcomes {
				assert.Contains(t, []cnitest.Verdict{cnitest.Kept, cnitest.Skipped}, o.Verdict, "%s: %s%s",
					o.ID(), o.Seen, o.Reason)
			}
			for _, id := range skips {
				assert.Contains(t, skipped(r, id), "the requests use "+version+", as configured; omit cniVersion", id)
			}
			assert.Contains(t, verdicts(r, cnitest.Kept), "results/1.1.0", "it uses the version of the case")
			assert.Contains(t, verdicts(r, cnitest.Kept), "delegation/result")
		})
	}
}

// TestDelegateOfOlderVersions checks that the version of a delegate limits the cases.
func TestDelegateOfOlderVersions(t *testing.T) {
	testenv.NetAdmin(t)
	delegate := cnitest.Scripted{Replies: map[cni.Command]cnitest.Reply{
		cni.CommandVersion: {Stdout: `{"cniVersion": "1.1.0", "supportedVersions": ["0.4.0", "1.0.0"]}`},
	}}
	dir := t.TempDir()
	require.NoError(t, delegate.Install(dir, "old-ipam"))
	examine := func(cniVersion string) *cnitest.Report {
		config := `{` + cniVersion + `"type": "passing", "ipam": {"type": "old-ipam"}}`
		r, err := cnitest.Examine(t.Context(), cnitest.Target{
			Config: []byte(config), Path: []string{dir}, Handler: passing(), Profile: cnitest.ProfileChained,
		}, cnitest.Options{Run: "^(results/1|status/ready$)", Seed: 1})
		require.NoError(t, err)
		return r
	}

	const why = "1.0.0 is the newest version that the delegate old-ipam supports"
	r := examine("")
	assert.Equal(t, []string{"the requests use version 1.0.0: " + why}, r.Notes)
	assert.Equal(t, []string{"results/1.0.0"}, verdicts(r, cnitest.Kept))
	assert.Equal(t, why, skipped(r, "results/1.1.0"))
	assert.Equal(t, "STATUS and GC need CNI 1.1.0 or later, but the requests use 1.0.0: "+why,
		skipped(r, "status/ready"))

	r = examine(`"cniVersion": "1.1.0", `)
	assert.Empty(t, r.Notes)
	assert.Contains(t, verdicts(r, cnitest.Kept), "status/ready", "the configuration is obeyed")
}

// TestConfigurationOfAVersionThatIsNotSpoken checks that the report names both possible
// causes.
func TestConfigurationOfAVersionThatIsNotSpoken(t *testing.T) {
	testenv.NetAdmin(t)
	r, err := cnitest.Examine(t.Context(), cnitest.Target{
		Config: []byte(`{"cniVersion": "0.5.0", "type": "passing"}`), Handler: passing(), Profile: cnitest.ProfileChained,
	}, cnitest.Options{Run: "^version/known$", Seed: 1})
	require.NoError(t, err)
	require.Len(t, r.Notes, 1)
	assert.Contains(t, r.Notes[0],
		"cniVersion 0.5.0, but VERSION lists only [0.1.0 ")
}

// TestChainedPluginExaminedAsAnother checks that the report explains how to examine the
// plugin.
func TestChainedPluginExaminedAsAnother(t *testing.T) {
	testenv.NetAdmin(t)
	const hint = "The plugin requires a prevResult: if it is chained, examine it with -profile chained (Target.Profile: " +
		"cnitest.ProfileChained), or use a conflist with another plugin before it"
	examine := func(msg, run string, profile cnitest.Profile) *cnitest.Report {
		plugin := &cnitest.Scripted{Replies: map[cni.Command]cnitest.Reply{
			cni.CommandAdd: {Stdout: `{"cniVersion": "1.0.0", "code": 7, "msg": "` + msg + `"}`, Exit: 1},
		}}
		r, err := cnitest.Examine(t.Context(), cnitest.Target{
			Config: []byte(`{"type": "mine"}`), Handler: plugin, Profile: profile,
		}, cnitest.Options{Run: run})
		require.NoError(t, err)
		return r
	}

	r := examine("must be called as chained plugin", "^protocol/result$", "")
	require.Equal(t, cnitest.Broken, r.Outcomes[0].Verdict)
	assert.Regexp(t, "^"+regexp.QuoteMeta(hint)+`\. Else: if ADD fails, remove the cause`, r.Outcomes[0].Fix)
	assert.Equal(t, []string{hint + "."}, r.Notes)
	for _, c := range cnitest.Cases("") {
		assert.NotContains(t, c.Fix, hint, "the case itself is as it was")
	}

	r = examine("PrevResult is missing", "^del/succeeds$", cnitest.ProfileMeta)
	require.Equal(t, cnitest.FailedToRun, r.Outcomes[0].Verdict)
	assert.Equal(t, []string{hint + "."}, r.Notes, "also when the case that looks at ADD is not run")

	assert.Empty(t, examine("no address is left", "^protocol/result$", "").Notes)
	r = examine("prevResult has no address", "^protocol/result$", cnitest.ProfileChained)
	assert.Empty(t, r.Notes, "it has one")
	assert.Regexp(t, "^if ADD fails", r.Outcomes[0].Fix)
}
