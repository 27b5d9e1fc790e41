package extension_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
	"unsafe"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath/extension"
)

const isChild = "CNIKIT_EXTENSION_CHILD"

func TestMain(m *testing.M) {
	if os.Getenv(isChild) == "" {
		os.Exit(m.Run())
	}
	var c child
	if err := errors.Join(json.NewDecoder(os.Stdin).Decode(&c), c.main()); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// child is the job of another process.
type child struct {
	Role                         string
	Socket, Program, Root, NetNS string
	Object                       []byte
	List                         extension.Static
	KillAt                       int // the number of a step, from 1
}

var errKilled = errors.New("killed")

func (c child) run(ctx context.Context, attr *syscall.SysProcAttr) error {
	job, _ := json.Marshal(c)
	cmd := exec.CommandContext(ctx, "/proc/self/exe")
	cmd.Env = append(os.Environ(), isChild+"=1", "GORACE=atexit_sleep_ms=0", "GODEBUG=asyncpreemptoff=1")
	cmd.Stdin, cmd.SysProcAttr = bytes.NewReader(job), attr
	switch out, err := cmd.CombinedOutput(); {
	case err == nil:
		return nil
	case cmd.ProcessState != nil && cmd.ProcessState.Sys().(syscall.WaitStatus).Signal() == syscall.SIGKILL:
		return errKilled
	default:
		return fmt.Errorf("%w: %s", err, out)
	}
}

func (c child) main() error {
	ctx := context.Background()
	step, err := killAt(c.KillAt)
	if err != nil {
		return err
	}
	switch c.Role {
	case "host":
		return c.host(ctx)
	case "guard":
		return (&script{Deny: true, Version: fmt.Sprint(time.Now().UnixNano()), Step: func(context.Context, string) { step() }}).Serve(ctx, c.Socket)
	case "object":
		s := server(c.Object, c.Program)
		s.Socket, s.Configure = c.Socket, func(_ context.Context, maps map[string]*ebpf.Map) error { return maps["own"].Put(uint32(0), int32(77)) }
		return extension.Serve(ctx, s)
	case "client": // a gRPC server speaks first
		conn, err := net.Dial("unix", c.Socket)
		if err == nil {
			_, err = conn.Read(make([]byte, 1))
			conn.Close()
		}
		return err
	}
	_, err = net.Dial("udp4", "127.0.0.1:9")
	return err
}

// host replaces the generation, and returns when the entry of the old hooks is removed.
func (c child) host(ctx context.Context) error {
	h, err := extension.NewHost(extension.Options{Root: c.Root, Sources: []extension.Source{c.List}, Timeout: time.Minute, Interval: 50 * time.Millisecond})
	if err != nil {
		return err
	}
	go func() { panic(h.Run(ctx)) }()
	for err = h.Attach(ctx, guarded(c.NetNS)); err == nil; time.Sleep(10 * time.Millisecond) {
		if entries, err := os.ReadDir(c.Root + "/cache"); len(entries) <= len(c.List) {
			return err
		}
	}
	return err
}

// killAt sends SIGKILL to the process before its nth step. Steps are the calls of the result, and the system calls of any thread
// that can change files, maps or hook points.
func killAt(n int) (step func(), err error) {
	if n == 0 {
		return nil, nil
	}
	var steps atomic.Int64
	step = func() {
		if steps.Add(1) == int64(n) {
			_ = unix.Kill(os.Getpid(), unix.SIGKILL)
		}
	}
	const load, equal, ret = unix.BPF_LD | unix.BPF_W | unix.BPF_ABS, unix.BPF_JMP | unix.BPF_JEQ, unix.BPF_RET
	stopAt := func(values ...uint32) (code []unix.SockFilter) {
		for _, value := range values {
			code = append(code, unix.SockFilter{Code: equal, K: value, Jf: 1}, unix.SockFilter{Code: ret, K: unix.SECCOMP_RET_USER_NOTIF})
		}
		return code
	}
	allow := unix.SockFilter{Code: ret, K: unix.SECCOMP_RET_ALLOW}
	code := slices.Concat(
		[]unix.SockFilter{{Code: load}}, // the number of the call
		stopAt(unix.SYS_MKDIRAT, unix.SYS_RENAMEAT, unix.SYS_RENAMEAT2, unix.SYS_UNLINKAT, unix.SYS_SYMLINKAT, unix.SYS_FCHOWNAT),
		[]unix.SockFilter{{Code: equal, K: unix.SYS_BPF, Jt: 1}, allow, {Code: load, K: 16}}, // its first argument
		stopAt(unix.BPF_OBJ_PIN, unix.BPF_LINK_CREATE, unix.BPF_LINK_UPDATE, unix.BPF_MAP_UPDATE_ELEM, unix.BPF_MAP_DELETE_ELEM),
		[]unix.SockFilter{allow},
	)
	const flags = unix.SECCOMP_FILTER_FLAG_NEW_LISTENER | unix.SECCOMP_FILTER_FLAG_TSYNC | unix.SECCOMP_FILTER_FLAG_TSYNC_ESRCH
	listener, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, flags, uintptr(unsafe.Pointer(&unix.SockFprog{Len: uint16(len(code)), Filter: &code[0]})))
	if errno != 0 {
		return nil, fmt.Errorf("set seccomp filter: %w", errno)
	}
	go supervise(listener, step)
	return step, nil
}

func supervise(listener uintptr, step func()) {
	for {
		var call [10]uint64 // struct seccomp_notif, which begins with an ID
		if _, _, errno := unix.Syscall(unix.SYS_IOCTL, listener, unix.SECCOMP_IOCTL_NOTIF_RECV, uintptr(unsafe.Pointer(&call))); errno != 0 {
			continue
		}
		step()
		reply := struct {
			id, _    uint64
			_, flags uint32
		}{id: call[0], flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
		_, _, _ = unix.Syscall(unix.SYS_IOCTL, listener, unix.SECCOMP_IOCTL_NOTIF_SEND, uintptr(unsafe.Pointer(&reply)))
	}
}
