package main

import (
	"context"
	"net/netip"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
)

const shot = 2 // TC_ACT_SHOT

func requireFilters(t *testing.T, f *filter, program *ebpf.Program) {
	v4, v6 := netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("2001:db8::1")
	for _, ip := range []datapathtest.Layer{datapathtest.IPv4{Src: v4, Dst: v4}, datapathtest.IPv6{Src: v6, Dst: v6}} {
		for _, port := range []uint16{53, 69, 80} {
			for _, transport := range []datapathtest.Layer{
				datapathtest.UDP{Src: 69, Dst: port}, datapathtest.TCP{Src: 69, Dst: port},
			} {
				result := datapathtest.Run(t, program, datapathtest.Packet(datapathtest.Ethernet{}, ip, transport))
				require.Equal(t, port == 69, result.Verdict == shot, "%T %+v", ip, transport)
			}
		}
	}
	require.Regexp(t, "(?m)^port 53: 4 packets\nport 69: 4 packets\n\\z", f.counts())
}

func newFilter() *filter { return &filter{count: []uint16{53}, drop: []uint16{69}, maxPods: 8} }

func (f *filter) serveAt(ctx context.Context, socket string) error {
	return f.serve(ctx, extension.Server{Socket: socket})
}

func TestExtension(t *testing.T) {
	f := newFilter()
	subject := extensiontest.Subject{
		Serve: f.serveAt,
		Check: func(t *testing.T, h *extension.Host) {
			c, err := h.Collection(t.Context(), "pod")
			require.NoError(t, err)
			defer c.Close()
			requireFilters(t, f, c.Programs["cil_to_container"])
		},
	}
	if !cnitest.Everything(t) {
		subject.Attachments = []extension.Attachment{extensiontest.Datapath(extension.Pod)}
	}
	extensiontest.Run(t, subject)
}

// The source behaves like the embedded object, also with the maps of a version that dropped another port.
func TestSource(t *testing.T) {
	cnitest.NeedRoot(t)
	c := datapathtest.Load(t, datapathtest.Compile(t, "bpf/ports.c"))
	require.NoError(t, setPorts(c.Maps["packets"], []uint16{80}))
	require.NoError(t, setPorts(c.Maps["dropped"], []uint16{80}))
	f := newFilter()
	require.NoError(t, f.configure(t.Context(), c))
	requireFilters(t, f, c.Programs["filter"])
	require.Contains(t, f.counts(), "link 1: 8 packets, 4 dropped\n")
}
