// Command datapath-extension counts and drops pods' packets by their destination port. It extends cnikit's
// agent or Cilium 1.20, and prints the counts of each pod and port when they change.
//
//	datapath-extension -socket /run/cnikit/extensions/ports/plugin.sock -count 53 -drop 69 -http 127.0.0.1:8080
//
// To change the ports or the code, start a new process: it takes over the socket, and the old one idles. /readyz fails
// until the host runs the new hooks, so a readiness probe stops the rollout of a version that the host refuses. The
// hooks keep running without a process. On Cilium, set -direction=egress, and use -status-file for the probe.
//
// The hook is bpf/ports.c. The files ports_* are generated from it, so a build does not need clang. After a change,
// run "go generate" with clang and llvm-strip; the tests fail until you do.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/signal"
	"strconv"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/datapath/extension"
)

//go:generate sh generate.sh

func main() {
	if len(os.Args) == 3 && os.Args[1] == "ready" {
		exitOn(checkStatus(os.Args[2]))
		return
	}

	f := &filter{}
	s := extension.Server{Log: slog.Default()}

	flag.StringVar(&s.Socket, "socket", "/run/cnikit/extensions/ports/plugin.sock", "`path` of the socket")
	flag.StringVar(&s.Version, "version", "1", "`text` that identifies this version")
	flag.StringVar(&s.PinDir, "pin-dir", "",
		"`directory` in bpffs for the counts if the host does not link the object (default: chosen for the host)")
	flag.Func("count", "count the packets for this `port`; may be repeated", addTo(&f.count))
	flag.Func("drop", "count and drop the packets for this `port`; may be repeated", addTo(&f.drop))
	flag.Func("direction", "the `direction` to hook: ingress to pods (default), or egress from pods", f.setDirection)
	flag.BoolVar(&f.dryRun, "dry-run", false, "count the packets of -drop as dropped, but let them pass")
	flag.UintVar(&f.maxPods, "pods", 1024, "maximum `number` of pods to track")
	flag.StringVar(&f.statusFile, "status-file", "", "`file` for the probe \"ready FILE\", which fails after a refusal")
	address := flag.String("http", "", "`address` on which to serve /readyz (default: none)")
	flag.Parse()
	if flag.NArg() > 0 {
		fmt.Fprintf(os.Stderr, "unexpected argument %q; use flags, or the command \"ready FILE\"\n", flag.Arg(0))
		flag.Usage()
		os.Exit(2)
	}

	exitOn(run(f, s, *address))
}

func exitOn(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "datapath-extension:", err)
		os.Exit(1)
	}
}

func run(f *filter, s extension.Server, address string) error {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	if address != "" {
		listener, err := net.Listen("tcp", address)
		if err != nil {
			return fmt.Errorf("-http: %w", err)
		}
		mux := http.NewServeMux()
		mux.HandleFunc("GET /readyz", f.serveReadiness)
		server := &http.Server{Handler: mux, ReadHeaderTimeout: time.Minute}
		go func() { _ = server.Serve(listener) }()
	}

	// The server closes the maps when it stops, so their reader must stop first.
	serving, stopServing := context.WithCancel(context.Background())
	go func() {
		defer stopServing()
		printChanges(ctx, f)
	}()

	err := f.serve(serving, s)
	if errors.Is(err, extension.ErrReplaced) {
		<-ctx.Done() // if we exited, a supervisor would start this version again
		return nil
	}
	return err
}

// addTo returns a flag parser that appends each value to ports.
func addTo(ports *[]uint16) func(string) error {
	return func(text string) error {
		port, err := strconv.ParseUint(text, 10, 16)
		if err != nil {
			return errors.New("use one port up to 65535, and repeat the flag for more")
		}
		*ports = append(*ports, uint16(port))
		return nil
	}
}

// printChanges prints the counts whenever they change, as when a deleted pod is pruned.
func printChanges(ctx context.Context, f *filter) {
	last, prune := "", time.Tick(10*time.Second)
	for {
		select {
		case <-ctx.Done():
			return
		case <-prune:
			f.syncPods()
		case <-time.After(250 * time.Millisecond):
		}

		if now := f.counts(); now != last {
			fmt.Fprint(os.Stdout, now)
			last = now
		}
	}
}
