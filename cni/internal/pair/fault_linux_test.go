package pair_test

import (
	"errors"
	"fmt"
	"runtime"
	"strings"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// TestFaultInAdd fails each netlink request of an ADD in turn: routing, nftables and connection tracking.
// The ADD either leaves node, container and leases as they were, or succeeds completely.
func TestFaultInAdd(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"bridge", "ptp", "portmap"} {
		for _, first := range []bool{true, false} {
			t.Run(fmt.Sprintf("%s/first=%t", name, first), func(t *testing.T) {
				t.Parallel()
				eachRequest(t, func(t *testing.T, f *fault) {
					n, p := newNode(t, strings.Replace(name, "portmap", "bridge", 1)), newPod(t, 8080)
					if !first {
						require.NoError(t, n.run(cni.CommandAdd, newPod(t, 8081)))
					}
					if name == "portmap" {
						require.NoError(t, n.call(n.kind, cni.CommandAdd, p))
					}
					before := n.state(t, p)
					if err := f.call(t, n, name, cni.CommandAdd, p); err != nil {
						require.Empty(t, before.Diff(n.state(t, p)), "after: %v", err)
						return
					}
					require.NoError(t, n.call(name, cni.CommandCheck, p))
				})
			})
		}
	}
}

// TestFaultInDel does the same for DEL: the attachment is gone after the first DEL that succeeds, and another
// one is intact.
func TestFaultInDel(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	for _, name := range []string{"bridge", "ptp", "portmap"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n, p := newNode(t, strings.Replace(name, "portmap", "bridge", 1)), newPod(t, 8080)
			require.NoError(t, n.run(cni.CommandAdd, newPod(t, 8081)))
			if name == "portmap" {
				require.NoError(t, n.call(n.kind, cni.CommandAdd, p))
			}
			before := n.state(t, p)
			eachRequest(t, func(t *testing.T, f *fault) {
				require.NoError(t, n.call(name, cni.CommandAdd, p))
				if f.call(t, n, name, cni.CommandDel, p) != nil {
					require.NoError(t, n.call(name, cni.CommandDel, p))
				}
				require.Empty(t, before.Diff(n.state(t, p)))
			})
		})
	}
}

// eachRequest runs the test without a fault, and then with a fault at each of its requests.
// The short form takes two of them.
func eachRequest(t *testing.T, test func(*testing.T, *fault)) {
	var sound fault
	test(t, &sound)
	t.Logf("%d requests, %d of them to netfilter", sound.sent, sound.netfilter)
	require.NotZero(t, sound.netfilter)
	for at := 1; at <= sound.sent; at++ {
		if testenv.Everything(t) || at == sound.sent/2 || at == sound.sent {
			t.Run(fmt.Sprint(at), func(t *testing.T) { test(t, &fault{at: at}) })
		}
	}
}

// A fault fails one message that a plugin sends, whichever library sends it: the plugin's thread stops before each
// sendto and sendmsg (seccomp_unotify(2)).
type fault struct {
	at              int // counted from 1; 0: no message fails
	sent, netfilter int
}

const faultErrno = unix.ENOBUFS

// call is node.call with the fault.
func (f *fault) call(t *testing.T, n *node, name string, command cni.Command, p *pod) error {
	t.Helper()
	var listener int
	ready, done := make(chan error), make(chan error, 1)
	go func() {
		done <- n.Do(func() (err error) {
			runtime.LockOSThread() // and never unlocked: the thread ends, with its filter
			listener, err = stopAtSends()
			ready <- err
			if err != nil {
				return err
			}
			return n.handle(name, command, p)
		})
	}()
	testenv.Need(t, "seccomp notifications", <-ready)
	defer unix.Close(listener)
	for len(done) == 0 {
		waiting := []unix.PollFd{{Fd: int32(listener), Events: unix.POLLIN}}
		if _, err := unix.Poll(waiting, 10); err == nil && waiting[0].Revents&unix.POLLIN != 0 {
			require.NoError(t, f.answer(listener))
		}
	}
	err := <-done
	if err != nil {
		require.ErrorContains(t, err, faultErrno.Error())
	}
	return err
}

// stopAtSends installs the filter on the calling thread.
func stopAtSends() (listener int, err error) {
	filter := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}, // the number of the system call
		{Code: unix.BPF_JMP | unix.BPF_JEQ, K: unix.SYS_SENDTO, Jt: 2},
		{Code: unix.BPF_JMP | unix.BPF_JEQ, K: unix.SYS_SENDMSG, Jt: 1},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_USER_NOTIF},
	}
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}

	// A signal must not repeat a notification. Old kernels lack the flag for that, so block the signals that occur here.
	flags := uintptr(unix.SECCOMP_FILTER_FLAG_NEW_LISTENER | unix.SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV)
	if testenv.Before(5, 19) {
		flags = unix.SECCOMP_FILTER_FLAG_NEW_LISTENER
		var signals unix.Sigset_t
		signals.Val[0] = 1<<(unix.SIGURG-1) | 1<<(unix.SIGCHLD-1)
		if err := unix.PthreadSigmask(unix.SIG_BLOCK, &signals, nil); err != nil {
			return 0, err
		}
	}

	fd, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, flags, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return 0, errno
	}
	return int(fd), nil
}

// answer continues or fails the system call that waits.
func (f *fault) answer(listener int) error {
	var call struct { // seccomp_notif
		id   uint64
		_    [24]byte
		args [6]uint64
	}
	if err := ioctl(listener, unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&call)); errors.Is(err, unix.ENOENT) {
		return nil // a signal has interrupted the call, which comes again
	} else if err != nil {
		return err
	}
	if protocol, _ := unix.GetsockoptInt(int(call.args[0]), unix.SOL_SOCKET,
		unix.SO_PROTOCOL); protocol == unix.NETLINK_NETFILTER {
		f.netfilter++
	}
	answer := struct { // seccomp_notif_resp
		id, _ uint64
		errno int32
		flags uint32
	}{id: call.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
	f.sent++
	if f.sent == f.at {
		answer.errno, answer.flags = -int32(faultErrno), 0
	}
	if err := ioctl(listener, unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&answer)); !errors.Is(err, unix.ENOENT) {
		return err
	}
	f.sent-- // interrupted at the moment of its reception
	return nil
}

func ioctl(fd int, request uintptr, arg unsafe.Pointer) error {
	for {
		switch _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), request, uintptr(arg)); errno {
		case 0:
			return nil
		case unix.EINTR:
		default:
			return errno
		}
	}
}
