package attach_test

import (
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
	"unsafe"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// flood sends rounds of packets over a wire: one for the guard of each kind, and one that must arrive.
type flood struct {
	w        *wire
	kinds    []kind
	patience time.Duration // after which a packet counts as lost
	pause    time.Duration // between single rounds; 0 sends at full speed
	copies   int64         // of each packet for a guard, see multiply; default: 1

	progress              chan struct{}
	rounds, escaped, lost atomic.Int64
	stop                  func()
}

// burst sends some rounds and waits for them, so that queues never overflow.
func (f *flood) burst(rounds int64) {
	var buffer [16 << 10]byte
	for range rounds {
		for _, k := range f.kinds {
			// fails if a program of the sender's side drops the packet
			_, _ = f.w.sender.Write(buffer[:100*int64(k)*max(f.copies, 1)])
		}
		_, _ = f.w.sender.Write(buffer[:100*allowed])
	}
	_ = f.w.receiver.SetReadDeadline(time.Now().Add(f.patience))
	for missing := rounds; missing > 0; {
		switch n, err := f.w.receiver.Read(buffer[:]); {
		case err != nil:
			f.lost.Add(missing)
			missing = 0
		case kind(n/100) == allowed:
			missing--
		case kind(n/100) > allowed:
			f.escaped.Add(1)
		}
	}
	f.rounds.Add(rounds)
}

func (f *flood) start(t testing.TB) *flood {
	var stopped atomic.Bool
	var running sync.WaitGroup
	rounds := int64(8)
	if f.pause > 0 {
		rounds = 1
	}
	f.progress = make(chan struct{}, 1)
	running.Go(func() {
		for !stopped.Load() {
			f.burst(rounds)
			select {
			case f.progress <- struct{}{}:
			default:
			}
			time.Sleep(f.pause)
		}
	})
	f.stop = func() {
		stopped.Store(true)
		running.Wait()
	}
	t.Cleanup(f.stop)
	return f
}

// multiply raises the rate of a flood of one kind: the far interface cuts each write for the guard into several
// packets. Programs of cgroups run before that step.
func (f *flood) multiply(t testing.TB) *flood {
	size := 100 * int(f.kinds[0])
	f.copies = 15
	if f.kinds[0] == cgroup {
		f.copies, size = 1, 0
	}
	control := must(f.w.sender.(syscall.Conn).SyscallConn())(t).Control
	require.NoError(t, control(func(fd uintptr) {
		request := struct {
			name     [unix.IFNAMSIZ]byte
			features *[6]uint32 // struct ethtool_sfeatures: clears bit 33, tx-udp-segmentation
			_        [24]byte
		}{name: [unix.IFNAMSIZ]byte{'e', 't', 'h', '1'}, features: &[6]uint32{unix.ETHTOOL_SFEATURES, 2, 0, 0, 1 << 1, 0}}
		_, _, errno := unix.Syscall(unix.SYS_IOCTL, fd, unix.SIOCETHTOOL, uintptr(unsafe.Pointer(&request)))
		assert.Zero(t, errno)
		assert.NoError(t, unix.SetsockoptInt(int(fd), unix.SOL_UDP, unix.UDP_SEGMENT, size))
	}))
	return f
}

// trickle starts light traffic, for tests in which a fault would last.
func (w *wire) trickle(t testing.TB, kinds ...kind) *flood {
	pause := 5 * time.Millisecond
	if os.Getenv("CNIKIT_GUEST") != "" {
		pause *= 20 // so that the traffic does not use up the emulated processor
	}
	return (&flood{w: w, kinds: kinds, patience: time.Minute, pause: pause}).start(t)
}

// await waits for a number of rounds, or for a fault.
func (f *flood) await(rounds int64) {
	for f.rounds.Load() < rounds && f.escaped.Load()+f.lost.Load() == 0 {
		<-f.progress
	}
}

// check waits for a whole burst in the current state, and fails if any packet so far had the wrong fate.
func (f *flood) check(t testing.TB) {
	t.Helper()
	for range 2 {
		f.await(f.rounds.Load() + 1)
	}
	require.Zero(t, f.escaped.Load(), "packets past a guard")
	require.Zero(t, f.lost.Load(), "lost packets")
}

// guards reports whether the guard of a kind drops its packet.
func (w *wire) guards(t testing.TB, k kind) bool {
	t.Helper()
	f := &flood{w: w, kinds: []kind{k}, patience: time.Minute}
	f.burst(1)
	require.Zero(t, f.lost.Load())
	return f.escaped.Load() == 0
}

// swapUnderFlood replaces generations, with at least 1,000 packets for each, and rolls every tenth one back.
func swapUnderFlood(t *testing.T, w *wire, d design, swaps int) {
	a, points, l := w.open(t, "flood"), w.points(d.Kinds...), must(d.loader())(t)
	defer l.extensions.Close()
	for _, exit := range l.plan.ExitHandlers() {
		points = attach.Points{w.place(tcx, "*", ""): exit.Entrypoint, w.place(tcx, "", "*"): exit.Program}
	}
	require.NoError(t, l.activate(a, points))
	f := (&flood{w: w, kinds: d.Kinds, patience: time.Minute}).multiply(t).start(t)
	for i := range swaps {
		require.NoError(t, l.activate(a, points))
		if i%10 == 1 {
			require.NoError(t, a.Rollback())
		}
		require.NoError(t, attach.Retire(a))
		f.await(int64(i+1) * (1000/(f.copies+1) + 1))
	}
	f.check(t)
	f.stop()
	counters := must(a.Status())(t).Counters
	require.Len(t, counters, d.Hooks)
	assert.EqualValues(t, f.copies*f.rounds.Load(), counters[d.Hooks-1].Terminations,
		"the guard dropped each of its packets, and no count was lost")
	assert.GreaterOrEqual(t, counters[0].Runs, uint64((f.copies+1)*f.rounds.Load()))
	assert.Len(t, files(t, w.Root+"/flood"), 2, "the links and one generation")
	require.NoError(t, a.Detach())
	t.Logf("%d swaps, %d packets", swaps, (f.copies+1)*f.rounds.Load())
}

func TestSwapUnderFlood(t *testing.T) {
	sizes, swaps := []int{10}, 2
	if testenv.Everything(t) {
		sizes, swaps = []int{1, 10, 32}, testenv.Scale(t, 50)
	}
	eachKind(t, hostKinds, func(t *testing.T, w *wire, k kind) {
		for _, hooks := range sizes {
			t.Run(fmt.Sprint(hooks), func(t *testing.T) {
				swapUnderFlood(t, w, design{Kinds: []kind{k}, Hooks: hooks, TailCalls: hooks == 10}, swaps)
			})
		}
	})
	t.Run("exit handler", func(t *testing.T) {
		swapUnderFlood(t, newWire(t, tcx),
			design{Kinds: []kind{tcx}, Hooks: 1, Options: datapath.Options{ExitHandlers: "tcx"}}, swaps)
	})
}

// untilFault repeats a wrong way to swap until the flood has counted a fault.
func untilFault(t *testing.T, faults *atomic.Int64, swap func()) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); faults.Load() == 0; swap() {
		require.True(t, time.Now().Before(deadline), "the flood did not find the fault")
	}
}

// findsFaults is the negative control: the flood detects a gap between two programs, and a generation that is
// dismantled before the swap.
func findsFaults(t *testing.T, w *wire, k kind) {
	a, plan := w.open(t, "control"), must(design{Kinds: []kind{k}, TailCalls: true}.plan())(t)
	must(a.Apply(plan, w.points(k)))(t)
	f := (&flood{w: w, kinds: []kind{k}, patience: 100 * time.Millisecond}).multiply(t).start(t)
	untilFault(t, &f.escaped, func() {
		require.NoError(t, a.Remove(w.point(k)))
		require.NoError(t, a.Add(w.point(k), k.String()))
	})
	f.lost.Store(0)
	untilFault(t, &f.lost, func() {
		require.NoError(t, a.Active().Collection.Maps[k.String()+"_calls"].Delete(uint32(0)))
		must(a.Apply(plan, nil))(t)
	})
}

func TestFloodFindsFaults(t *testing.T) {
	kinds := hostKinds
	if !testenv.Everything(t) {
		kinds = kinds[:1]
	}
	eachKind(t, kinds, findsFaults)
}
