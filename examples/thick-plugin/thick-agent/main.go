// Command thick-agent is the node agent of thick-plugin. It runs the plugins cnikit-bridge and
// cnikit-ipam in its own process.
package main

import (
	"context"
	"flag"
	"log/slog"
	"os"
	"os/signal"
	"syscall"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/ipam/plugin"
)

func main() {
	socket := flag.String("socket", "/var/lib/thick-plugin/agent/agent.sock",
		"`path` to serve at; another path needs agent.socket in the network configuration")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()

	p := bridge.Plugin()
	p.Delegates = cni.Executors{cni.Builtin{plugin.Type: plugin.Plugin().Handler()}, cni.Exec{}}
	agent := server.Server{Socket: *socket, Plugin: p.Handler(), Log: slog.Default()}
	if err := agent.Run(ctx); err != nil {
		slog.Error("the agent ends", "error", err)
		os.Exit(1)
	}
}
