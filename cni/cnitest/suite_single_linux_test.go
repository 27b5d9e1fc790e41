package cnitest_test

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

type vfRequest = cni.Request[anyConfig]

// A vfPlugin moves the device vf0, which its configuration names only by PCI address. It records the owner in a file
// that all nodes share, and needs the parent device pf0 for every change.
type vfPlugin struct {
	record string
	fault  string
}

func (v vfPlugin) target(t *testing.T) cnitest.Target {
	t.Helper()
	cnitest.Need(t, "veth")
	dir, ip := t.TempDir(), testenv.Tool(t, "ip")
	v.record = filepath.Join(dir, "owner")

	p := cni.Plugin[anyConfig]{
		Type: "vf", Add: v.add, Del: v.del, GC: v.gc,
		Check: cni.CheckWith[anyConfig](netif.Verify), Status: cni.Ready[anyConfig],
	}
	return cnitest.Target{
		Handler: p.Handler(), Single: true, Dirs: []string{dir},
		Setup:  ip + " link add vf0 type veth peer name pf0; " + ip + " link add spare0 type veth",
		Config: []byte(`{"name": "net", "type": "vf", "deviceID": "0000:01:00.1"}`),
	}
}

func ownerText(network string, a cni.Attachment) string {
	return network + " " + a.ContainerID + " " + a.IfName
}

func (v vfPlugin) owner() string {
	text, _ := os.ReadFile(v.record)
	return string(text)
}

func (v vfPlugin) add(ctx context.Context, r *vfRequest) (*cni.Result, error) {
	if v.owner() != "" {
		return nil, errors.New("the device is in use")
	}
	if err := ifconfig.BorrowLink(ctx, r, "vf", func(l netif.Link) bool { return l.Name == "vf0" }); err != nil {
		return nil, err
	}
	if v.fault == "takes another link" {
		if err := onNode("spare0", netif.Interface.Delete); err != nil {
			return nil, err
		}
	}

	result := &cni.Result{}
	err := ifconfig.InContainer(r, func(_ *netif.Namespace, device netif.Interface) error {
		link, err := device.Link()
		if err != nil {
			return err
		}
		ifconfig.Record(result, r.NetNS.Path, link)
		return ifconfig.Apply(device, result)
	})
	if err != nil {
		return nil, err
	}

	r.Undo("record", func(context.Context) error { return os.Remove(v.record) })
	owner := ownerText(r.Network, cni.Attachment{ContainerID: r.ContainerID, IfName: r.IfName})
	return cni.MergeResults(r.PrevResult, result), os.WriteFile(v.record, []byte(owner), 0o600)
}

func (v vfPlugin) del(ctx context.Context, r *vfRequest) error {
	if v.owner() != ownerText(r.Network, cni.Attachment{ContainerID: r.ContainerID, IfName: r.IfName}) {
		return nil
	}

	_, err := os.Stat(r.NetNS.Path)
	switch lost := r.NetNS.Path != "" && errors.Is(err, fs.ErrNotExist); {
	case lost && v.fault == "keeps its record":
		return nil
	case lost && v.fault == "needs the namespace":
		return err
	case v.fault == "destroys the device":
		err := ifconfig.InContainer(r, func(_ *netif.Namespace, device netif.Interface) error { return device.Delete() })
		return errors.Join(err, os.Remove(v.record))
	}
	return v.release(ctx, r)
}

func (v vfPlugin) gc(ctx context.Context, r *vfRequest) error {
	valid := slices.ContainsFunc(r.Valid, func(a cni.Attachment) bool { return ownerText(r.Network, a) == v.owner() })
	switch {
	case !strings.HasPrefix(v.owner(), r.Network+" "), v.fault == "has no GC":
		return nil
	case valid && v.fault != "collects everything":
		return nil
	}
	return v.release(ctx, r)
}

func (v vfPlugin) release(ctx context.Context, r *vfRequest) error {
	if err := onNode("pf0", func(pf netif.Interface) error { _, err := pf.Link(); return err }); err != nil {
		return err
	}
	if err := ifconfig.ReturnLinks(ctx, r, "vf"); err != nil {
		return err
	}
	if err := os.Remove(v.record); !errors.Is(err, fs.ErrNotExist) { // DELs may run at once
		return err
	}
	return nil
}

func onNode(name string, use func(netif.Interface) error) error {
	node, err := netif.Current()
	if err != nil {
		return err
	}
	defer node.Close()
	return use(node.Named(name))
}

// aboutTwo returns the cases that were skipped for lack of a second attachment.
func aboutTwo(r *cnitest.Report) (ids []string) {
	for _, o := range r.Outcomes {
		if strings.Contains(o.Reason, "needs a second attachment") {
			ids = append(ids, o.ID())
		}
	}
	return ids
}

func examineDevice(t *testing.T, target cnitest.Target, cases string) *cnitest.Report {
	t.Helper()
	r, err := cnitest.Examine(t.Context(), target, cnitest.Options{Run: cases, Seed: 1, Timeout: time.Minute})
	require.NoError(t, err)
	for _, o := range r.Outcomes {
		if o.Verdict != cnitest.Kept {
			t.Logf("%s %s: %s%s", o.Verdict, o.ID(), o.Seen, o.Reason)
		}
	}
	assert.Empty(t, verdicts(r, cnitest.FailedToRun))
	return r
}

func TestSoundDevicePlugin(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	r := examineDevice(t, vfPlugin{}.target(t), "")
	assert.Empty(t, caught(r))
	assert.Equal(t, []string{
		"add/second-interface", "del/one-of-two", "concurrency/add", "concurrency/del", "concurrency/storm",
		"faults/recycled-namespace",
	}, aboutTwo(r))
	assert.Subset(t, verdicts(r, cnitest.Kept), []string{
		"protocol/result", "protocol/arguments", "add/interface-up", "del/no-namespace-leaves-nothing", "gc/keeps-valid",
		"gc/removes-stale", "faults/lost-namespace", "faults/host-namespace", "faults/interface-removed",
	})
}

// These cases need an executable with an IPAM plugin.
func TestSoundDevicePluginWithADelegate(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	cnitest.Need(t, "veth")
	target := brokenTarget(t, "ipam", "")
	target.Path = append(target.Path, filepath.Dir(testenv.Build(t, "../../examples/host-device")))
	target.Profile = cnitest.ProfileInterface
	target.Setup = testenv.Tool(t, "ip") + " link add card0 type veth"
	target.Config = []byte(strings.Replace(string(target.Config), `"broken-ipam"`, `"host-device", "device": "card0"`, 1))

	r := examineDevice(t, target, "^(faults/(state-|delegate-(missing|killed|hangs))|add/failure-|gc/frees|status/code)")
	assert.Len(t, verdicts(r, cnitest.Kept), 11)
}

// A DEL that fails without its namespace keeps the pod forever. One that only leaks does not.
func TestLostNamespaceIsAnErrorIfDelFails(t *testing.T) {
	t.Parallel()
	for fault, want := range map[string]cnitest.Verdict{
		"needs the namespace": cnitest.Broken, "keeps its record": cnitest.Warned,
	} {
		r := examineDevice(t, vfPlugin{fault: fault}.target(t), "^faults/lost-namespace$")
		assert.Equal(t, want, r.Verdict(), fault)
	}
}

// The kit can neither see nor remove a record outside Target.Dirs. Only the first ADD that it blocks is a finding.
func TestDeviceThatStaysInUse(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	target := vfPlugin{fault: "keeps its record"}.target(t)
	target.Dirs = nil
	r := examineDevice(t, target,
		"^(protocol/result|add/after-del|faults/(lost-namespace|host-namespace|previous-empty))$")
	assert.Equal(t, []string{"faults/lost-namespace"}, caught(r))
}

// Each fault of a device plugin is found by its own case, and blamed on no other.
func TestBrokenDevicePlugins(t *testing.T) {
	t.Parallel()
	for fault, c := range map[string]struct {
		cases string
		want  []string
	}{
		"takes another link":  {"^add/interface-up$", []string{"add/interface-up"}},
		"has no GC":           {"^gc/(silent|removes-stale)$", []string{"gc/removes-stale"}},
		"collects everything": {"^gc/(silent|keeps-valid)$", []string{"gc/keeps-valid"}},
		"destroys the device": {
			"^(protocol/(result|arguments)|add/(after-del|valid-names)|" +
				"del/(leaves-nothing|optional-variables)|faults/previous-empty)$",
			[]string{"add/after-del"},
		},
		"keeps its record": { // which would block every ADD, on any node
			"^faults/(lost-namespace|host-namespace|previous-empty)$", []string{"faults/lost-namespace"},
		},
	} {
		t.Run(fault, func(t *testing.T) {
			t.Parallel()
			assert.Equal(t, c.want, caught(examineDevice(t, vfPlugin{fault: fault}.target(t), c.cases)))
		})
	}
}
