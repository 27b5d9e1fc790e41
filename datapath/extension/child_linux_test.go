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
	"syscall"
	"testing"
	"time"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/internal/crash"
)

const isChild = "CNIKIT_EXTENSION_CHILD"

func TestMain(m *testing.M) {
	if os.Getenv(isChild) == "" {
		os.Exit(m.Run())
	}
	var c child
	err := json.NewDecoder(os.Stdin).Decode(&c)
	if err == nil {
		err = c.main()
	}
	if err != nil {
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
	Lie                          string // a key of lies
	KillAt                       int    // the number of a step, from 1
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
	step, err := crash.Before(c.KillAt, crash.Kill)
	if err != nil {
		return err
	}
	switch c.Role {
	case "host":
		return c.host(ctx)
	case "guard":
		return (&script{
			Deny: true, Version: fmt.Sprint(time.Now().UnixNano()), Step: func(context.Context, string) { step() },
		}).Serve(ctx, c.Socket)
	case "object":
		s := server(c.Object, c.Program)
		s.Socket, s.Configure = c.Socket, func(_ context.Context, maps map[string]*ebpf.Map) error {
			return maps["own"].Put(uint32(0), int32(77))
		}
		return extension.Serve(ctx, s)
	case "liar":
		return serveLie(ctx, c.Socket, lies[c.Lie])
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
	h, err := extension.NewHost(extension.Options{
		Root: c.Root, Sources: []extension.Source{c.List}, Timeout: time.Minute, Interval: 50 * time.Millisecond,
	})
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
