package datapath_test

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	ebpffeatures "github.com/cilium/ebpf/features"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// These tests run on older and newer kernels: the tests for guests, and the tests of dispatchers again.
// testdata/kernels.md has the results.
func TestInGuests(t *testing.T) {
	// more seeds and rounds run only outside of guests
	o := guest.Options{Env: []string{"CNIKIT_SCALE=1"}, Modules: []string{"sch_ingress", "cls_bpf"}}
	tests := `^(TestGuest.*|TestCountersAddUp|TestExit.*|TestMasks.*|Test.*WithoutPerfmon|TestBlame.*|TestVerdictInRange.*)$`
	if testenv.Scale(t, 1) > 1 {
		o.Timeout = 50 * time.Minute // up to eight guests share the machine
		tests += `|^(TestVerdicts|TestEmptySlots|TestRandom.*|TestTailCall.*)$`
	}
	var lock sync.Mutex
	found := matrix{}
	passed := t.Run("kernel", func(t *testing.T) {
		for _, kernel := range guest.Kernels(t) {
			t.Run(kernel, func(t *testing.T) {
				t.Parallel()
				o := o
				o.Kernel = kernel
				result := guest.Test(t, tests, o)
				lock.Lock()
				defer lock.Unlock()
				found.add(t, result.Release, result.Files[matrixFile])
			})
		}
	})
	var kernels []string
	for kernel := range found {
		kernels = append(kernels, kernel)
	}
	slices.SortFunc(kernels, compareVersions)
	if passed && len(kernels) > 0 { // zero: the tests were skipped
		found.check(t, kernels)
	}
}

// compareVersions orders versions like 6.1 and 6.12 by their numbers.
func compareVersions(a, b string) int {
	numbers := func(version string) (n [2]int) {
		_, _ = fmt.Sscanf(version, "%d.%d", &n[0], &n[1])
		return n
	}
	x, y := numbers(a), numbers(b)
	return slices.Compare(x[:], y[:])
}

// lockdownMode names the mode that a guest is put in.
const lockdownMode = "CNIKIT_TEST_LOCKDOWN"

// A kernel cannot leave lockdown, and cilium/ebpf caches the answer, so each mode has its own guests.
func TestLockdownInGuests(t *testing.T) {
	for _, kernel := range guest.Kernels(t) {
		for _, mode := range []string{"integrity", "confidentiality"} {
			t.Run(kernel+"/"+mode, func(t *testing.T) {
				t.Parallel()
				guest.Test(t, "^TestLockdown$", guest.Options{Kernel: kernel, Env: []string{lockdownMode + "=" + mode}})
			})
		}
	}
}

// Lockdown does not refuse program extensions.
func TestLockdown(t *testing.T) {
	testenv.InGuest(t)
	const dir = "/sys/kernel/security"
	require.NoError(t, unix.Mount("securityfs", dir, "securityfs", 0, ""))
	mode := os.Getenv(lockdownMode)
	require.NoError(t, os.WriteFile(dir+"/lockdown", []byte(mode), 0))
	modes, err := os.ReadFile(dir + "/lockdown")
	require.NoError(t, err)
	require.Contains(t, string(modes), "["+mode+"]")

	require.NoError(t, ebpffeatures.HaveProgramType(ebpf.Extension))
}

// egress is the kind whose programs decide about each datagram of this process. The process gets an error for
// denied datagrams.
func egress() kind {
	return kind{program: ebpf.CGroupSKB, attach: ebpf.AttachCGroupInetEgress, pass: 1, proceed: []int32{1}}
}

func egressDispatcher(t *testing.T) *dispatcher {
	t.Helper()
	return loadDispatcher(t, egress().spec(returning(1)),
		[]datapath.Hook{hook(datapath.Pre, "a", nil)}, datapath.Options{})
}

// sender is a socket that sends to another socket on loopback. It belongs to the cgroup of the process at its creation.
type sender struct {
	from, to int
	name     unix.Sockaddr
}

func newSender(t *testing.T) *sender {
	t.Helper()
	loopback := &unix.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}}
	to, name, err := bound(loopback, unix.SOCK_DGRAM)
	require.NoError(t, err)
	from, _, err := bound(loopback, unix.SOCK_DGRAM)
	require.NoError(t, err)
	t.Cleanup(func() { _, _ = unix.Close(from), unix.Close(to) })
	return &sender{from: from, to: to, name: name}
}

// send sends a datagram and receives it at the other end.
func (s *sender) send() error {
	if err := unix.Sendto(s.from, []byte("ping"), 0, s.name); err != nil {
		return err
	}
	for {
		_, _, err := unix.Recvfrom(s.to, make([]byte, 4), 0)
		if !errors.Is(err, unix.EINTR) { // a socket with a time-out returns this after a signal of Go's runtime (signal(7))
			return err
		}
	}
}

// Slots have to change in this order: load the new dispatcher, attach all extensions, replace the old dispatcher,
// wait until it does not run any more, and close its extensions. With any other order, an empty slot denies.
func TestGuestOrderOfAChange(t *testing.T) {
	testenv.InGuest(t)
	proceed := func(datapath.SlotInfo) asm.Instructions { return returning(1) }
	first := egressDispatcher(t)
	first.fill(t, proceed)
	l := inCgroup(t, ebpf.AttachCGroupInetEgress, first.program)
	s := newSender(t)
	require.NoError(t, s.send())

	second := egressDispatcher(t)
	require.NoError(t, l.Update(second.program))
	require.ErrorIs(t, s.send(), unix.EPERM, "in place before its slot is filled")
	second.fill(t, proceed)
	require.NoError(t, s.send(), "the slot is filled")

	third := egressDispatcher(t)
	third.fill(t, proceed)
	require.NoError(t, second.links[0].Close())
	require.ErrorIs(t, s.send(), unix.EPERM, "emptied before it is replaced")
	require.NoError(t, l.Update(third.program))
	require.NoError(t, s.send(), "replaced")
}

// In that order, every packet passes the hook while dispatchers replace each other, and no packet is lost.
func TestGuestGenerations(t *testing.T) {
	testenv.InGuest(t)
	count, counted := newCounter(t)
	counting := func(datapath.SlotInfo) asm.Instructions { return slices.Concat(count, returning(1)) }

	current := egressDispatcher(t)
	current.fill(t, counting)
	l := inCgroup(t, ebpf.AttachCGroupInetEgress, current.program)
	sent, stop := traffic(t)
	for range testenv.Scale(t, 20) {
		next := egressDispatcher(t)
		next.fill(t, counting)
		require.NoError(t, l.Update(next.program))
		const global = 1 // MEMBARRIER_CMD_GLOBAL: returns after a grace period
		_, _, errno := unix.Syscall(unix.SYS_MEMBARRIER, global, 0, 0)
		require.Zero(t, errno)
		require.NoError(t, current.links[0].Close())
		current = next
	}
	stop()
	assert.Equal(t, *sent, counted(), "packets that the hook saw")
}
