// Command thick-agent is the node agent of thick-plugin. It runs the plugins cnikit-bridge and
// cnikit-ipam in its own process.
package main

import (
	"context"
	"flag"
	"log/slog"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/ipam/plugin"
)

func main() {
	socket := flag.String("socket", "/var/lib/thick-plugin/agent/agent.sock",
		"`path` of the socket; if you change it, also set agent.socket in the network configuration")
	flag.Parse()

	if err := run(*socket); err != nil {
		slog.Error("the agent failed", "error", err)
		os.Exit(1)
	}
}

func run(socket string) error {
	socket, err := filepath.Abs(socket)
	if err != nil {
		return err
	}

	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()

	p := bridge.Plugin()
	p.Delegates = cni.Executors{cni.Builtin{plugin.Type: plugin.Plugin().Handler()}, cni.Exec{}}
	agent := server.Server{Socket: socket, Plugin: p.Handler(), Log: slog.Default()}
	return agent.Run(ctx)
}
