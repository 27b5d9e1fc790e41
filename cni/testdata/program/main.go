// Command program is a typical plugin, except for its ADD.
package main

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"syscall"

	"github.com/cnikit/cnikit/cni"
)

type config struct {
	Do    string
	Ready string // a FIFO: opened when the ADD wants a signal
	Undo  string // a file: made by the undo
}

func main() {
	program := cni.Plugin[config]{
		Type:           "program",
		Add:            add,
		Del:            del,
		Check:          cni.NoState[config],
		Status:         cni.Ready[config],
		GC:             cni.NoState[config],
		AllowHostNetNS: true,
	}
	second := program
	second.Type = "second"
	cni.Builtin{"program": program.Handler(), "second": second.Handler()}.Main(func() { fmt.Println("agent") })
}

func del(_ context.Context, r *cni.Request[config]) error {
	fmt.Println("del")
	if r.Config.Do != "fail once" {
		return nil
	}
	_, err := os.OpenFile(r.Config.Undo, os.O_CREATE|os.O_EXCL, 0o600)
	if err == nil {
		return fmt.Errorf("the first attempt")
	}
	return nil
}

func add(ctx context.Context, r *cni.Request[config]) (*cni.Result, error) {
	r.Undo("file", func(ctx context.Context) error {
		if err := ctx.Err(); err != nil {
			return err
		}
		return os.WriteFile(r.Config.Undo, nil, 0o600)
	})
	switch r.Config.Do {
	case "print":
		fmt.Println("from fmt.Println")
		syscall.Write(1, []byte("from file descriptor 1\n"))
		println("from println")
		child := exec.Command("/bin/sh", "-c", "echo from a child; for fd in 3 4 5 6 7 8 9; "+
			"do eval \"echo from a leaked descriptor >&$fd\"; done 2>/dev/null; true")
		child.Stdout = os.Stdout
		if err := child.Run(); err != nil {
			return nil, err
		}
	case "panic":
		fmt.Println("before the panic")
		panic("boom")
	case "wait":
		os.WriteFile(r.Config.Ready, nil, 0)
		<-ctx.Done()
		return nil, fmt.Errorf("set up link: %w", ctx.Err())
	case "ignore":
		os.WriteFile(r.Config.Ready, nil, 0)
		<-ctx.Done()
		os.WriteFile(r.Config.Ready, nil, 0)
		select {}
	case "delegate":
		return r.Delegate("pool").Add(ctx)
	case "broken":
		for range 3 {
			fmt.Println("this line is not read")
			fmt.Fprintln(os.Stderr, "nor this")
		}
	}
	return &cni.Result{IPs: []cni.IP{{Address: netip.MustParsePrefix("10.0.0.5/24")}}}, nil
}
