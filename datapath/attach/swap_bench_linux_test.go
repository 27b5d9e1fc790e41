package attach_test

import (
	"slices"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// stopwatch collects the durations of named steps.
type stopwatch map[string][]time.Duration

func (s stopwatch) time(b *testing.B, name string, step func() error) {
	start := time.Now()
	err := step()
	s[name] = append(s[name], time.Since(start))
	require.NoError(b, err)
}

// micros returns a percentile in microseconds.
func (s stopwatch) micros(name string, percent int) float64 {
	slices.Sort(s[name])
	return s[name][len(s[name])*percent/100].Seconds() * 1e6
}

// BenchmarkSwap replaces a program with 10 hooks, in turns by a generation and by hand with cilium/ebpf,
// without pins, checks or records. The bare system call of the second way ("kernel") is the limit for Activate.
// The figures are medians.
func BenchmarkSwap(b *testing.B) {
	for _, k := range hostKinds {
		b.Run(k.String(), func(b *testing.B) {
			w, plan, s := newWire(b, k), must(design{Kinds: []kind{k}, Hooks: 10}.plan())(b), stopwatch{}
			a, c, here := w.open(b, "a"), must(ebpf.NewCollection(plan.Build()))(b), w.paths
			replace := byHand(b, newWire(b, k), k, c.Programs[k.String()])
			g := must(a.Apply(plan, w.points(k)))(b)
			here.NetNS = ""
			points := here.points(k)
			require.NoError(b, w.near.Do(func() (err error) {
				for b.Loop() {
					s.time(b, "load", func() error { g, err = a.Load(plan, attach.LoadOptions{}); return err })
					s.time(b, "activate", func() error { return g.Activate(points) })
					s.time(b, "retire", func() error { return attach.Retire(a) })
					s.time(b, "bare-load", func() error { c.Close(); c, err = ebpf.NewCollection(plan.Build()); return err })
					s.time(b, "kernel", func() error { return replace(c.Programs[k.String()]) })
				}
				return nil
			}))
			c.Close()
			for name := range s {
				b.ReportMetric(s.micros(name, 50), name+"-µs")
			}
			b.ReportMetric(0, "ns/op")
			b.ReportMetric((s.micros("load", 50)+s.micros("activate", 50)+s.micros("retire", 50))/(s.micros("bare-load", 50)+
				s.micros("kernel", 50)), "x-by-hand")
		})
	}
}

// byHand attaches a program without this package, and returns the function that replaces it.
func byHand(b *testing.B, w *wire, k kind, first *ebpf.Program) func(*ebpf.Program) error {
	var l link.Link
	switch k {
	case tailCall:
		array := must(ebpf.LoadPinnedMap(w.Array, nil))(b)
		b.Cleanup(func() { array.Close() })
		return func(p *ebpf.Program) error { return array.Put(uint32(0), p) }
	case clsact:
		conn := must(nl.OpenIn(w.near))(b)
		b.Cleanup(conn.Close)
		device := must(conn.Link("eth0"))(b)
		require.NoError(b, conn.AddClsact(device))
		attrs := netlink.FilterAttrs{
			LinkIndex: w.Index, Parent: netlink.HANDLE_MIN_INGRESS, Priority: 1, Handle: 1, Protocol: unix.ETH_P_ALL,
		}
		return func(p *ebpf.Program) error {
			return conn.ReplaceFilter(device, &netlink.BpfFilter{FilterAttrs: attrs, Fd: p.FD(), DirectAction: true})
		}
	case cgroup:
		l = must(link.AttachCgroup(link.CgroupOptions{
			Path: w.Cgroup, Attach: ebpf.AttachCGroupInetEgress, Program: first,
		}))(b)
	default:
		o := map[kind]link.RawLinkOptions{
			tcx: {Attach: ebpf.AttachTCXIngress}, xdp: {Attach: ebpf.AttachXDP},
			genericXDP: {Attach: ebpf.AttachXDP, Flags: unix.XDP_FLAGS_SKB_MODE},
		}[k]
		o.Target, o.Program = w.Index, first
		require.NoError(b, w.near.Do(func() (err error) {
			l, err = link.AttachRawLink(o)
			return err
		}))
	}
	b.Cleanup(func() { l.Close() })
	return l.Update
}
