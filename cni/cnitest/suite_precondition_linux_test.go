package cnitest_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/ptp"
	"github.com/cnikit/cnikit/cni/state"
	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/testenv"
	ipam "github.com/cnikit/cnikit/ipam/plugin"
)

type (
	notesConfig  struct{ Dir string }
	notesRequest = cni.Request[notesConfig]
	serve        func(cni.Invocation) ([]byte, error)
)

// around lets a function decide how a handler serves a call.
type around struct {
	next cni.Handler
	wrap func(cni.Invocation, serve) ([]byte, error)
}

func (h around) Handle(ctx context.Context, inv cni.Invocation) ([]byte, error) {
	return h.wrap(inv, func(inv cni.Invocation) ([]byte, error) { return h.next.Handle(ctx, inv) })
}

func notesOf(r *notesRequest) *state.Store[struct{}] {
	return state.Of(r, state.Options[struct{}]{Dir: r.Config.Dir})
}

// notes is a chained plugin that keeps a record of each attachment.
func notes(wrap func(cni.Invocation, serve) ([]byte, error)) cnitest.Target {
	p := cni.Plugin[notesConfig]{
		Type: "notes", Status: cni.Ready[notesConfig],
		Add: func(_ context.Context, r *notesRequest) (*cni.Result, error) {
			return r.PrevResult, notesOf(r).Save(struct{}{})
		},
		Check: func(_ context.Context, r *notesRequest) error {
			_, err := notesOf(r).Load()
			return err
		},
		Del: func(ctx context.Context, r *notesRequest) error { return notesOf(r).Delete(ctx) },
		GC:  func(ctx context.Context, r *notesRequest) error { return notesOf(r).Sweep(ctx) },
	}
	return cnitest.Target{
		Handler: around{p.Handler(), wrap}, Profile: cnitest.ProfileChained,
		Config: []byte(`{"name": "net", "type": "notes", "dir": "{{dir}}"}`),
	}
}

// routed is the plugin ptp with host-local's keys.
func routed(wrap func(cni.Invocation, serve) ([]byte, error)) cnitest.Target {
	p := ptp.Plugin()
	p.Delegates = cni.Executors{cni.Builtin{"cnikit-ipam": ipam.Plugin().Handler()}, cni.Exec{}}
	return cnitest.Target{Handler: around{p.Handler(), wrap}, Config: []byte(`{"name": "net", "type": "routed",
		"ipam": {"type": "cnikit-ipam", "subnet": "10.1.0.0/24", "routes": [{"dst": "0.0.0.0/0"}], "dataDir": "{{dir}}"}}`)}
}

func unchanged(inv cni.Invocation, next serve) ([]byte, error) { return next(inv) }

// failsIf makes a command fail if a condition holds.
func failsIf(command cni.Command, when func(cni.Invocation) bool) func(cni.Invocation, serve) ([]byte, error) {
	return func(inv cni.Invocation, next serve) ([]byte, error) {
		if inv.Command == command && when(inv) {
			return nil, cni.Errorf(100, "it will not")
		}
		return next(inv)
	}
}

// altered changes the calls of a command.
func altered(command cni.Command, change func(*cni.Invocation)) func(cni.Invocation, serve) ([]byte, error) {
	return func(inv cni.Invocation, next serve) ([]byte, error) {
		if inv.Command == command {
			change(&inv)
		}
		return next(inv)
	}
}

// afterAdd changes the node, the container or the result after a successful ADD.
func afterAdd(change func(cni.Invocation, *cni.Result) error) func(cni.Invocation, serve) ([]byte, error) {
	return func(inv cni.Invocation, next serve) ([]byte, error) {
		out, err := next(inv)
		if inv.Command != cni.CommandAdd || err != nil {
			return out, err
		}
		result, err := cni.ParseResult(out, "")
		if err != nil {
			return nil, err
		}
		if err := change(inv, result); err != nil {
			return nil, err
		}
		return result.Encode(result.CNIVersion)
	}
}

func has(text string) func(cni.Invocation) bool {
	return func(inv cni.Invocation) bool { return bytes.Contains(inv.Config, []byte(text)) }
}

func dirOf(inv cni.Invocation) string {
	var c notesConfig
	_ = json.Unmarshal(inv.Config, &c)
	return c.Dir
}

// records counts the files of the plugin notes that name a container.
func records(inv cni.Invocation) (n int) {
	_ = filepath.WalkDir(dirOf(inv), func(path string, _ os.DirEntry, _ error) error {
		if len(filepath.Base(path)) > 64 {
			n++
		}
		return nil
	})
	return n
}

// expectation is a plugin, the cases to run, and exactly those that must have a finding.
type expectation struct {
	target cnitest.Target
	run    string
	caught []string
}

func expect(t *testing.T, all map[string]expectation) {
	t.Helper()
	testenv.Kernel(t, testenv.Veth)
	for name, c := range all {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r, err := cnitest.Examine(t.Context(), c.target, cnitest.Options{Run: "^(" + c.run + ")$", Seed: 1})
			require.NoError(t, err)
			assert.ElementsMatch(t, c.caught, caught(r), "%+v", r.Outcomes)
			assert.Empty(t, verdicts(r, cnitest.FailedToRun), "%+v", r.Outcomes)
			if c.caught == nil {
				assert.Empty(t, verdicts(r, cnitest.Skipped), "%+v", r.Outcomes)
			}
		})
	}
}

// TestFailedCallIsReported checks that a call that fails only in some situations has a finding, in the case about
// that situation or else in the case that needs the call.
func TestFailedCallIsReported(t *testing.T) {
	t.Parallel()
	stale := func(inv cni.Invocation) bool { // the list may be there under two keys
		return records(inv) > (bytes.Count(inv.Config, []byte("containerID"))+1)/2
	}
	expect(t, map[string]expectation{
		"GC of a stale attachment": {notes(failsIf(cni.CommandGC, stale)), "gc/.*", []string{"gc/succeeds"}},
		"GC of another network": {
			notes(failsIf(cni.CommandGC, has("another-"))), "gc/(succeeds|other-network)", []string{"gc/other-network"},
		},
		"STATUS before the first ADD": {
			notes(failsIf(cni.CommandStatus, func(inv cni.Invocation) bool { return records(inv) == 0 })),
			"status/.*", []string{"status/ready"},
		},
		"DEL beside another container": {
			notes(failsIf(cni.CommandDel, func(inv cni.Invocation) bool { return records(inv) > 1 })),
			"del/(succeeds|leaves-nothing)", []string{"del/leaves-nothing"},
		},
		"VERSION in an old version": {
			notes(failsIf(cni.CommandVersion, has("0.3.1"))), "version/(answer|echo)", []string{"version/echo"},
		},
	})
}

// TestOneFaultGivesOneFinding runs plugins with one failing call. DEL gets the whole suite, because most cases use it.
func TestOneFaultGivesOneFinding(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	always := func(command cni.Command) cnitest.Target { return routed(failsIf(command, has(""))) }
	expect(t, map[string]expectation{
		"DEL":    {always(cni.CommandDel), ".*", []string{"del/succeeds"}},
		"ADD":    {always(cni.CommandAdd), "protocol/result|status/.*", []string{"protocol/result"}},
		"CHECK":  {always(cni.CommandCheck), "check/after-add|.*/check.*", []string{"check/after-add"}},
		"STATUS": {always(cni.CommandStatus), ".*status.*", []string{"status/ready"}},
		"DEL without a namespace": {
			routed(failsIf(cni.CommandDel, func(inv cni.Invocation) bool { return inv.NetNS == "" })),
			"del.*no-namespace.*", []string{"del/no-namespace"},
		},
		"DEL of nothing": {
			notes(failsIf(cni.CommandDel, func(inv cni.Invocation) bool { return records(inv) == 0 })),
			"del/(repeated|never-added)", []string{"del/repeated"},
		},
		"a warning does not hide an error": {
			notes(failsIf(cni.CommandDel, func(inv cni.Invocation) bool { return !has("prevResult")(inv) })),
			"del/(no-previous-result|never-added)", []string{"del/no-previous-result", "del/never-added"},
		},
	})
}

// TestDifferentFaultsKeepTheirFindings checks that a finding about DEL hides only failures like its own.
func TestDifferentFaultsKeepTheirFindings(t *testing.T) {
	t.Parallel()
	faulty := notes(func(inv cni.Invocation, next serve) ([]byte, error) {
		switch {
		case inv.Command != cni.CommandDel:
			return next(inv)
		case inv.NetNS == "":
			return nil, errors.New("no namespace")
		case !has("prevResult")(inv):
			return nil, errors.New("no result")
		}
		return next(inv)
	})
	ids := []string{"del/no-namespace", "del/never-added"}
	expect(t, map[string]expectation{"two": {faulty, strings.Join(ids, "|"), ids}})
}

// TestFailureIsNotHiddenBySelection checks that a run is incomplete if it leaves out the case that reports a failure,
// unless the user has named that case as one to skip.
func TestFailureIsNotHiddenBySelection(t *testing.T) {
	t.Parallel()
	testenv.Kernel(t, testenv.Veth)
	target := notes(failsIf(cni.CommandDel, has("")))
	o := cnitest.Options{Run: "^(protocol/result|del/repeated)$"}
	r, err := cnitest.Examine(t.Context(), target, o)
	require.NoError(t, err)
	require.Equal(t, cnitest.FailedToRun, r.Verdict())
	assert.Contains(t, r.Outcomes[1].Reason, "see del/succeeds, which this run skips")

	o.Skip = "^del/succeeds$"
	r, err = cnitest.Examine(t.Context(), target, o)
	require.NoError(t, err)
	assert.Contains(t, skipped(r, "del/repeated"), "see del/succeeds")
}

// TestEarlierPluginFails checks that a plugin that was never called is not reported as correct.
func TestEarlierPluginFails(t *testing.T) {
	t.Parallel()
	testenv.NetAdmin(t)
	testenv.Tool(t, "sh")
	dir := t.TempDir()
	require.NoError(t, (&cnitest.Scripted{}).Install(dir, "before"))
	r, err := cnitest.Examine(t.Context(), cnitest.Target{
		Handler: passing(), Path: []string{dir}, Profile: cnitest.ProfileChained,
		Config: []byte(`{"name": "net", "plugins": [{"type": "before"}, {"type": "passing"}]}`),
	}, cnitest.Options{Run: "^(protocol/result|version/answer)$"})
	require.NoError(t, err)
	assert.Equal(t, cnitest.FailedToRun, r.Verdict())
}

// TestHardCodedValues checks that the kit varies the parameters of each command.
func TestHardCodedValues(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	eth0 := func(inv *cni.Invocation) { inv.IfName = "eth0" }
	replace := func(old, with string) func(*cni.Invocation) {
		return func(inv *cni.Invocation) { inv.Config = bytes.ReplaceAll(inv.Config, []byte(old), []byte(with)) }
	}
	only := func(target cnitest.Target, id string) expectation { return expectation{target, id, []string{id}} }
	expect(t, map[string]expectation{
		"interface in ADD":   only(routed(altered(cni.CommandAdd, eth0)), "add/creates-interface"),
		"interface in CHECK": only(notes(altered(cni.CommandCheck, eth0)), "check/after-add"),
		"interface in DEL":   only(notes(altered(cni.CommandDel, eth0)), "del/leaves-nothing"),
		"interface in GC":    only(notes(altered(cni.CommandGC, replace("data7", "eth0"))), "gc/keeps-valid"),
		"position in prevResult": only(notes(afterAdd(func(_ cni.Invocation, r *cni.Result) error {
			if r.Interfaces[1].Sandbox == "" {
				return errors.New("the second interface is not in the container")
			}
			return nil
		})), "protocol/result"),
		"beginning of the container ID": only(notes(func(inv cni.Invocation, next serve) ([]byte, error) {
			inv.ContainerID = fmt.Sprintf("%.8s", inv.ContainerID)
			return next(inv)
		}), "add/valid-names"),
		"network in DEL": only(notes(altered(cni.CommandDel, replace("Net_1.longer-than-an-interface-name", "net"))),
			"add/valid-names"),
		"name of the namespace": only(notes(failsIf(cni.CommandAdd, func(inv cni.Invocation) bool {
			return filepath.Base(inv.NetNS) == "net"
		})), "protocol/result"),
		"version in CHECK": only(notes(failsIf(cni.CommandCheck, has("0.4.0"))), "results/0.4.0"),
		"key of GC's list": only(notes(altered(cni.CommandGC, replace("cni.dev/valid-attachments", "other"))), "gc/tag-key"),
		"delegate": {
			routed(altered(cni.CommandAdd, replace("cnitest-delegate", "cnikit-ipam"))),
			"delegation/(search-path|result)", []string{"delegation/search-path"},
		},
	})
}

// TestKitDoesNotHelp checks that the kit does not do the plugin's work, and compares the result with the container.
func TestKitDoesNotHelp(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	withoutForwarding := afterAdd(func(cni.Invocation, *cni.Result) error {
		return os.WriteFile("/proc/sys/net/ipv4/ip_forward", []byte("0"), 0)
	})
	withoutRoutes := afterAdd(func(inv cni.Invocation, r *cni.Result) error {
		r.Routes = nil
		return onInterface(inv, func(c *nl.Conn, link netlink.Link) error {
			return errors.Join(c.SetDown(link), c.SetUp(link))
		})
	})
	routeMadeUp := afterAdd(func(_ cni.Invocation, r *cni.Result) error {
		r.Routes = append(r.Routes, cni.Route{Dst: netip.MustParsePrefix("203.0.113.0/24")})
		return nil
	})
	down := afterAdd(func(inv cni.Invocation, _ *cni.Result) error { return onInterface(inv, (*nl.Conn).SetDown) })
	var given atomic.Int64
	startsOver := cnitest.Target{
		Profile: cnitest.ProfileIPAM, Config: []byte(`{"type": "wraps", "ipam": {"subnet": "10.88.0.0/24"}}`),
		Handler: around{attaching(), func(inv cni.Invocation, next serve) ([]byte, error) {
			if inv.Command != cni.CommandAdd {
				return next(inv)
			}
			return fmt.Appendf(nil, `{"cniVersion": "1.1.0", "ips": [{"address": "10.89.1.%d/29"}]}`, 2+given.Add(1)%5), nil
		}},
	}
	expect(t, map[string]expectation{
		"correct":            {routed(unchanged), "add/reachable|delegation/result", nil},
		"no forwarding":      {routed(withoutForwarding), "add/reachable", []string{"add/reachable"}},
		"delegate's routes":  {routed(withoutRoutes), "delegation/result", []string{"delegation/result"}},
		"route made up":      {notes(routeMadeUp), "results/routes|check/route-gone", []string{"results/routes"}},
		"interface set down": {notes(down), "add/interface-up", []string{"add/interface-up"}},
		"pool starts over":   {startsOver, "ipam/distinct", []string{"ipam/distinct"}},
	})
}

// journal appends the container's ID to a file that all attachments share, and never removes it.
func journal(name, separator string) cnitest.Target {
	return notes(afterAdd(func(inv cni.Invocation, _ *cni.Result) error {
		path := filepath.Join(dirOf(inv), name)
		old, _ := os.ReadFile(path)
		return os.WriteFile(path, append(old, inv.ContainerID+separator...), 0o600)
	}))
}

// TestNoFalseAlarms runs plugins that are unusual and correct.
func TestNoFalseAlarms(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	guest := afterAdd(func(inv cni.Invocation, r *cni.Result) error {
		ip := r.IPs[0]
		ip.Interface = r.AddInterface(cni.Interface{Name: "tap0", Sandbox: inv.ContainerID})
		r.IPs = append(r.IPs, ip)
		return nil
	})
	loopback := afterAdd(func(inv cni.Invocation, _ *cni.Result) error {
		inv.IfName = "lo"
		return onInterface(inv, (*nl.Conn).SetUp)
	})
	ownTable := afterAdd(func(inv cni.Invocation, r *cni.Result) error {
		dst, table := netip.MustParsePrefix("203.0.113.0/24"), 100
		r.Routes = append(r.Routes, cni.Route{Dst: dst, GW: netip.IPv4Unspecified(), Table: &table})
		return onInterface(inv, func(c *nl.Conn, link netlink.Link) error {
			return c.AddRoute(&netlink.Route{LinkIndex: link.Attrs().Index, Dst: inet.IPNet(dst), Table: table})
		})
	})
	onlyIPv6 := routed(unchanged)
	onlyIPv6.Config = []byte(strings.NewReplacer("10.1.0.0/24", "fd00:1::/64", "0.0.0.0/0", "::/0").
		Replace(string(onlyIPv6.Config)))
	namesInterface := notes(failsIf(cni.CommandAdd, func(inv cni.Invocation) bool { return inv.IfName != "eth0" }))
	namesInterface.Config = []byte(`{"type": "notes", "dir": "{{dir}}", "sysctl": "net.ipv4.conf.eth0.rp_filter"}`)
	expect(t, map[string]expectation{
		"address repeated for a guest": {notes(guest), "concurrency/add", nil},
		"interface of a guest":         {routed(guest), "results/(interfaces|sandbox|addresses)", nil},
		"loopback stays up":            {notes(loopback), "del/leaves-nothing", nil},
		"binary journal":               {journal("journal", "\x00\x01"), "del/leaves-nothing|gc/removes-stale", nil},
		"log":                          {journal("plugin.log", "\n"), "del/leaves-nothing", nil},
		"but a list is a record":       {journal("list", "\n"), "del/leaves-nothing", []string{"del/leaves-nothing"}},
		"route in another table":       {notes(ownTable), "results/routes", nil},
		"only IPv6":                    {onlyIPv6, "check/(expectation|route-gone)", nil},
		"configuration names eth0":     {namesInterface, "protocol/result", nil},
	})
}
