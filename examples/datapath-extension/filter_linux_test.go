package main

import (
	"context"
	"errors"
	"maps"
	"net/netip"
	"slices"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
)

// A hook that returned TC_ACT_OK instead of next would skip the hooks and programs after it.
const next, shot int32 = -1, 2

func newFilter() *filter { return &filter{count: []uint16{53}, drop: []uint16{69}, maxPods: 8} }

func (f *filter) serveAt(ctx context.Context, socket string) error {
	return f.serve(ctx, extension.Server{Socket: socket})
}

// packetsTo returns UDP and TCP over IPv4, and then over IPv6.
func packetsTo(port uint16) (all [][]byte) {
	v4, v6 := netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("2001:db8::1")
	for _, ip := range []datapathtest.Layer{datapathtest.IPv4{Src: v4, Dst: v4}, datapathtest.IPv6{Src: v6, Dst: v6}} {
		all = append(all,
			datapathtest.Packet(datapathtest.Ethernet{}, ip, datapathtest.UDP{Src: 69, Dst: port}),
			datapathtest.Packet(datapathtest.Ethernet{}, ip, datapathtest.TCP{Src: 69, Dst: port}))
	}
	return all
}

// send runs a program on packets, which seem to pass link 1.
func send(t *testing.T, program *ebpf.Program, want int32, packets ...[]byte) {
	t.Helper()
	for _, packet := range packets {
		require.Equal(t, want, datapathtest.Run(t, program, packet).Verdict,
			"the verdict of %v (2 drops the packet, -1 passes it on) for the Ethernet frame %x", program, packet)
	}
}

// programsOf returns an attachment's entrypoints, with their hooks.
func programsOf(t *testing.T, h *extension.Host, a extension.Attachment) map[string]*ebpf.Program {
	c, err := h.Collection(t.Context(), a.Name)
	require.NoError(t, err)
	t.Cleanup(c.Close)
	return c.Programs
}

// load loads the hook without a host. Its maps come from an earlier version, which dropped port 80.
func load(t *testing.T, f *filter) *ebpf.Program {
	cnitest.NeedRoot(t)
	spec, err := loadPorts()
	require.NoError(t, err)
	require.NoError(t, f.adjustSpec(spec))

	maps.DeleteFunc(spec.Programs, takesVerdict)
	c := datapathtest.Load(t, spec)
	require.NoError(t, setPorts(c.Maps["packets"], []uint16{69, 80}))
	require.NoError(t, setPorts(c.Maps["dropped"], []uint16{80}))
	require.NoError(t, f.configure(t.Context(), c))
	return c.Programs["filter"]
}

// takesVerdict reports whether a program is a post hook or an observer. Only a host can load those, so test them in
// TestExtension.
func takesVerdict(_ string, program *ebpf.ProgramSpec) bool {
	return len(btf.FuncMetadata(&program.Instructions[0]).Type.(*btf.FuncProto).Params) > 1
}

func TestHook(t *testing.T) {
	f := newFilter()
	hook := load(t, f)
	send(t, hook, next, packetsTo(53)...)
	send(t, hook, shot, packetsTo(69)...)
	send(t, hook, next, packetsTo(80)...)

	const ip = 14 // the offset of the IP header
	v4, v6 := packetsTo(69)[0], packetsTo(69)[2]
	with := func(packet []byte, offset int, value byte) []byte {
		return slices.Replace(slices.Clone(packet), offset, offset+1, value)
	}
	send(t, hook, shot, slices.Insert(with(v4, ip, 0x46), ip+20, 1, 1, 1, 1)) // IP options
	send(t, hook, shot, with(v4, ip+6, 0x20))                                 // a first fragment
	send(t, hook, next, with(v4, ip+6, 1), with(v4, ip+7, 1))                 // later fragments
	send(t, hook, next, with(v4, ip+9, 1), with(v6, ip+6, 58))                // ICMP
	send(t, hook, next, with(v4, ip-1, 6), with(v6, ip-1, 6))                 // not IP

	require.Equal(t, "link 1: 10 packets, 6 dropped\nport 53: 4 packets\nport 69: 6 packets\n", f.counts())
}

func TestTooManyPods(t *testing.T) {
	f := newFilter()
	f.maxPods = 1
	hook := load(t, f)
	require.NoError(t, f.objects.Pods.Put(uint32(7), portsPod{}))

	send(t, hook, shot, packetsTo(69)...)
	require.Contains(t, f.counts(), "further pods: 4 packets")
}

func TestReports(t *testing.T) {
	f := newFilter()
	after := func(r extension.Report) string {
		f.handleReport(t.Context(), r)
		return f.counts()
	}
	require.Empty(t, after(extension.Report{Places: []extension.Place{{Err: errors.New("refused")}}}))
	require.Error(t, f.ready())

	hook := load(t, f)
	web := []extension.Place{{Index: 1, Context: extension.Context{PodNamespace: "shop", PodName: "web"}}}
	send(t, hook, next, packetsTo(53)...)
	require.Contains(t, after(extension.Report{}), "link 1", "a pod's packets may precede its report")
	require.Contains(t, after(extension.Report{Places: web}), "pod shop/web: 4 packets")
	require.Contains(t, after(extension.Report{Partial: true}), "link 1")
	require.NotContains(t, after(extension.Report{}), "link 1")

	after(extension.Report{})
	send(t, hook, next, packetsTo(53)...)
	require.NotContains(t, after(extension.Report{Gone: web}), "link 1")
}

func TestExtension(t *testing.T) {
	agent, cilium := extensiontest.AgentDatapath(extension.Pod), extensiontest.Datapath(extension.Pod)
	extensiontest.Run(t, extensiontest.Subject{
		Serve:       func(ctx context.Context, socket string) error { return newFilter().serveAt(ctx, socket) },
		Attachments: []extension.Attachment{agent, cilium, extensiontest.AgentDatapath(extension.Device)},
		Check: func(t *testing.T, h *extension.Host) {
			send(t, programsOf(t, h, agent)["to_pod"], shot, packetsTo(69)...)
			send(t, programsOf(t, h, agent)["from_pod"], next, packetsTo(69)...)
			send(t, programsOf(t, h, cilium)["cil_to_container"], shot, packetsTo(69)...)
		},
	})
}
