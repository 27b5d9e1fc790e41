package conntrack

import (
	"encoding/binary"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// udpEntry returns an entry without NAT.
func udpEntry(from, to netip.AddrPort, zone uint16) nlmsg.Object {
	family := byte(unix.AF_INET)
	if from.Addr().Is6() {
		family = unix.AF_INET6
	}

	attrs := slices.Concat(Tuple{from, to}.udp(ctaTupleOrig), Tuple{to, from}.udp(ctaTupleReply),
		nlmsg.Number(ctaTimeout, 3600))
	if zone != 0 {
		attrs = nlmsg.Put(attrs, ctaZone, binary.BigEndian.AppendUint16(nil, zone))
	}
	return nlmsg.Object{Family: family, Attrs: attrs}
}

// newTable returns an empty namespace, and a function that creates a UDP entry there.
func newTable(t *testing.T) (_ *netns.NS, create func(from, to netip.AddrPort, zone uint16) error) {
	testenv.NetAdmin(t)
	ns, err := netns.New()
	require.NoError(t, err)
	t.Cleanup(func() { _ = ns.Close() })
	socket, err := nlmsg.OpenNetfilter(ns)
	require.NoError(t, err)
	t.Cleanup(socket.Close)

	return ns, func(from, to netip.AddrPort, zone uint16) error {
		return send(socket, conntrackNew, unix.NLM_F_CREATE, udpEntry(from, to, zone))
	}
}

func TestFiltersFindTheirFlowsWithoutReadingAll(t *testing.T) {
	ns, create := newTable(t)
	at := netip.MustParseAddrPort
	testenv.Need(t, "nf_conntrack_netlink", create(at("[fd00::8]:1"), at("[fd00::9]:1"), 0))
	for port := range uint16(entriesPerDump) {
		require.NoError(t, create(netip.AddrPortFrom(netip.MustParseAddr("10.0.0.8"), 2000+port), at("10.0.0.9:1"), 0))
	}

	for from, to := range map[netip.AddrPort]netip.AddrPort{
		at("10.0.0.1:1000"): at("10.0.0.2:53"), at("[fd00::1]:1000"): at("[fd00::2]:53"),
	} {
		for _, filter := range []Filter{
			{Src: from.Addr()},
			{Src: to.Addr(), Reply: true},
			{Src: to.Addr(), Protocol: unix.IPPROTO_UDP, DstPort: to.Port()},
			{Src: to.Addr(), Protocol: unix.IPPROTO_UDP, DstPort: from.Port(), Reply: true},
		} {
			require.NoError(t, create(from, to, 0))
			_ = create(from, to, 7) // a kernel may lack zones

			seen := 0
			spare := func(Flow) bool { seen++; return false }
			require.NoError(t, Delete(ns, spare, filter))
			require.NotZero(t, seen, "%+v", filter)
			require.LessOrEqual(t, seen, 3, "%+v", filter)

			again := 0
			require.NoError(t, Delete(ns, func(f Flow) bool { again++; return f.Orig.Src == from }, filter))
			require.Equal(t, seen, again, "a filter alone deletes nothing")

			seen = 0
			require.NoError(t, Delete(ns, spare))
			require.Equal(t, entriesPerDump+1, seen, "%+v", filter)
		}
	}
}

func TestInGuest(t *testing.T) {
	modules := []string{"crc32c_generic", "nf_conntrack_netlink"}
	guest.Test(t, "^Test(FiltersFind|FlushDeletes)", guest.Options{Kernel: guest.Oldest, Modules: modules})
}

// fakeKernel filters by source address, with the bugs of real kernels.
type fakeKernel struct {
	entries                 []nlmsg.Object
	invertsIPv6, skipsReply bool
}

func (k fakeKernel) Scan(_, _ uint16, request nlmsg.Object, take func(nlmsg.Object)) error {
	direction := uint16(ctaTupleOrig)
	if request.Get(ctaFilter, ctaTupleReply) != nil {
		direction = ctaTupleReply
	}

	_, want := tupleOf(request.Get(direction))
	if direction == ctaTupleReply && k.skipsReply {
		want = Tuple{}
	} else if !want.Src.IsValid() {
		return unix.EINVAL
	}

	for _, entry := range k.entries {
		_, has := tupleOf(entry.Get(direction))
		inverts := k.invertsIPv6 && entry.Family == unix.AF_INET6
		if entry.Family == request.Family && (has.Src.Addr() == want.Src.Addr()) != inverts {
			take(entry)
		}
	}
	return nil
}

func TestKernelBugsHideNoFlow(t *testing.T) {
	at := netip.MustParseAddrPort
	for _, k := range []fakeKernel{{}, {invertsIPv6: true}, {invertsIPv6: true, skipsReply: true}} {
		for from, to := range map[netip.AddrPort]netip.AddrPort{
			at("10.0.0.1:1"): at("10.0.0.2:2"), at("[fd00::1]:1"): at("[fd00::2]:2"),
		} {
			k.entries = []nlmsg.Object{udpEntry(from, to, 0)}
			for _, filter := range []Filter{{Src: from.Addr()}, {Src: to.Addr(), Reply: true}} {
				found := false
				complete := scanFiltered(k, []Filter{filter}, func(nlmsg.Object) { found = true })
				require.Equal(t, !filter.Reply || !k.skipsReply, complete, "%+v", filter)
				require.Equal(t, complete, found, "%+v", filter)
			}
		}
	}
}
