// Command testagent is an agent with all services, for tests that need it as a process:
//
//	testagent SOCKET DIR
//
// It keeps its records in DIR/attachments. For each attachment it keeps a file in DIR/hooks, which stands
// for the hooks of a real agent.
package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/ipam/plugin"
)

func main() {
	socket := os.Args[1]
	hooks := filepath.Join(os.Args[2], "hooks")
	hook := func(a server.Attachment) string {
		return filepath.Join(hooks, a.ContainerID+"."+a.IfName+"."+a.Network)
	}

	addresses := plugin.Plugin().Handler()
	p := bridge.Plugin()
	p.Delegates = cni.Executors{cni.Builtin{plugin.Type: addresses}, cni.Exec{}}

	err := server.Server{
		Socket: socket, Plugin: p.Handler(), IPAM: addresses, MTU: func() int { return 1450 },
		Notices: &server.Notices{
			Dir: filepath.Join(os.Args[2], "attachments"),
			Added: func(_ context.Context, a server.Attachment) error {
				if err := os.MkdirAll(hooks, 0o700); err != nil {
					return err
				}
				return os.WriteFile(hook(a), nil, 0o600)
			},
			Removed: func(_ context.Context, a server.Attachment) error { return os.RemoveAll(hook(a)) },
			Check:   func(_ context.Context, a server.Attachment) error { _, err := os.Stat(hook(a)); return err },
		},
	}.Run(context.Background()) //nolint:forbidigo // a process starts here

	fmt.Fprintln(os.Stderr, err)
	os.Exit(1)
}
