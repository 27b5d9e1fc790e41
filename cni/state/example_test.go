package state_test

import (
	"context"
	"fmt"
	"os"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/state"
)

// A plugin lends a device to each container. DEL and GC give it back.
func Example() {
	dir, err := os.MkdirTemp("", "state") // a plugin uses /run/NAME
	if err != nil {
		panic(err)
	}
	defer os.RemoveAll(dir)

	type config struct{ Device string }
	type loan struct{ Device string }
	type request = cni.Request[config]
	store := func(r *request) *state.Store[loan] {
		return state.Of(r, state.Options[loan]{Dir: dir, Release: func(_ context.Context, a cni.Attachment, l loan) error {
			fmt.Println(a.ContainerID, "gives back", l.Device)
			return nil
		}})
	}
	plugin := cni.Plugin[config]{
		AllowHostNetNS: true, // the example runs without a container
		Add: func(_ context.Context, r *request) (*cni.Result, error) {
			if err := store(r).Save(loan{r.Config.Device}); err != nil {
				return nil, err
			}
			fmt.Println(r.ContainerID, "takes", r.Config.Device)
			return &cni.Result{}, nil
		},
		Check:  func(_ context.Context, r *request) error { _, err := store(r).Load(); return err },
		Del:    func(ctx context.Context, r *request) error { return store(r).Delete(ctx) },
		GC:     func(ctx context.Context, r *request) error { return store(r).Sweep(ctx) },
		Status: func(_ context.Context, r *request) error { return store(r).Status() },
	}

	// The runtime's part.
	call := func(command cni.Command, container, member string) {
		if _, err := plugin.Handler().Handle(context.Background(), cni.Invocation{
			Command: command, ContainerID: container, IfName: "eth0", NetNS: "/proc/self/ns/net", Path: []string{dir},
			Config: []byte(`{"cniVersion": "1.1.0", "name": "pods", "type": "lend", ` + member + `}`),
		}); err != nil {
			fmt.Println(err)
		}
	}
	call(cni.CommandAdd, "c1", `"device": "enp1s0"`)
	call(cni.CommandAdd, "c2", `"device": "enp2s0"`)
	call(cni.CommandDel, "c1", `"device": "another"`)
	call(cni.CommandGC, "", `"cni.dev/valid-attachments": []`)
	// Output:
	// c1 takes enp1s0
	// c2 takes enp2s0
	// c1 gives back enp1s0
	// c2 gives back enp2s0
}
