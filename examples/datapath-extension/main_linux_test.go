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

const drop = 2

func requireFilters(t *testing.T, f *filter, program *ebpf.Program) {
	v4, v6 := netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("2001:db8::1")
	for _, ip := range []datapathtest.Layer{datapathtest.IPv4{Src: v4, Dst: v4}, datapathtest.IPv6{Src: v6, Dst: v6}} {
		for _, port := range []uint16{53, 69, 80} {
			for _, transport := range []datapathtest.Layer{
				datapathtest.UDP{Src: 69, Dst: port}, datapathtest.TCP{Src: 69, Dst: port},
			} {
				result := datapathtest.Run(t, program, datapathtest.Packet(datapathtest.Ethernet{}, ip, transport))
				require.Equal(t, port == 69, result.Verdict == drop, "%T %+v", ip, transport)
			}
		}
	}
	require.Equal(t, "port 53: 4 packets\nport 69: 4 packets\n", f.counts())
}

func TestExtension(t *testing.T) {
	f := &filter{count: []uint16{53}, drop: []uint16{69}}
	subject := extensiontest.Subject{
		Serve: func(ctx context.Context, socket string) error {
			s := f.server()
			s.Socket = socket
			return extension.Serve(ctx, s)
		},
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
	c, f := datapathtest.Load(t, datapathtest.Compile(t, "bpf/ports.c")), &filter{drop: []uint16{80}}
	require.NoError(t, f.configure(t.Context(), c.Maps))
	f.count, f.drop = []uint16{53}, []uint16{69}
	require.NoError(t, f.configure(t.Context(), c.Maps))
	requireFilters(t, f, c.Programs["filter"])
}
