// Command datapath-extension counts and drops the packets for pods by their destination port. It extends the agent of
// examples/bridge-vxlan, or Cilium 1.20, and prints the counts when they change.
//
//	datapath-extension -socket /run/cnikit/extensions/ports/plugin.sock -count 53 -drop 69
//
// To change ports or code, start the next process: it takes the socket over, and this one idles. The hooks keep running
// without a process.
package main

import (
	"context"
	_ "embed"
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"time"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/extension"
)

//go:generate clang -target bpfel -O2 -g -Wall -Werror -fdebug-compilation-dir=. -c bpf/ports.c -o bpf/ports.o
//go:generate llvm-strip -g bpf/ports.o
//go:embed bpf/ports.o
var object []byte

func main() {
	var f filter
	s := f.server()
	flag.StringVar(&s.Socket, "socket", "/run/cnikit/extensions/ports/plugin.sock", "`path` of the socket")
	flag.StringVar(&s.Version, "version", "1", "`text` that identifies this version")
	flag.StringVar(&s.PinDir, "pin-dir", "",
		"`directory` in bpffs that keeps the counts if the host does not link the object")
	flag.Func("count", "count the packets for this `port`; may be repeated", addTo(&f.count))
	flag.Func("drop", "count and drop the packets for this `port`; may be repeated", addTo(&f.drop))
	if flag.Parse(); flag.NArg() > 0 {
		flag.Usage()
		os.Exit(2)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	go f.report(os.Stdout)
	if err := extension.Serve(ctx, s); errors.Is(err, extension.ErrReplaced) {
		<-ctx.Done() // after an exit, a supervisor would start this version again
	} else if err != nil {
		fmt.Fprintln(os.Stderr, "datapath-extension:", err)
		os.Exit(1)
	}
}

func addTo(ports *[]uint16) func(string) error {
	return func(text string) error {
		port, err := strconv.ParseUint(text, 10, 16)
		*ports = append(*ports, uint16(port))
		return err
	}
}

type filter struct {
	count, drop []uint16

	mu      sync.Mutex
	packets *ebpf.Map
}

func (f *filter) server() extension.Server {
	return extension.Server{Object: object, Prepare: prepare, Configure: f.configure, Log: slog.Default()}
}

// prepare hooks the program for the packets to a pod, by its names in the two hosts.
func prepare(_ context.Context, r *extension.Request) (extension.Answer, error) {
	answer := extension.Answer{Uniform: true}
	for _, name := range []string{"to_pod", "cil_to_container"} {
		if r.Context.Kind == extension.Pod && r.Programs[name] != nil {
			answer.Hooks = append(answer.Hooks, extension.Hook{Entrypoint: name, Kind: datapath.Pre, Program: "filter"})
		}
	}
	return answer, nil
}

func (f *filter) configure(_ context.Context, maps map[string]*ebpf.Map) (err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	_ = f.packets.Close()
	f.packets, err = maps["packets"].Clone()
	if err != nil {
		return err
	}
	if err := setPorts(maps["packets"], slices.Concat(f.count, f.drop)); err != nil {
		return err
	}
	return setPorts(maps["dropped"], f.drop)
}

// setPorts sets the keys of a map. The hooks of an earlier version may use it, so the entries of remaining ports
// do not change.
func setPorts(m *ebpf.Map, ports []uint16) error {
	value := make([]byte, m.ValueSize())
	for _, port := range ports {
		if err := m.Update(port, value, ebpf.UpdateNoExist); err != nil && !errors.Is(err, ebpf.ErrKeyExist) {
			return err
		}
	}
	var present []uint16
	all := m.Iterate()
	for port := uint16(0); all.Next(&port, &value); {
		present = append(present, port)
	}
	err := all.Err()
	for _, port := range present {
		if !slices.Contains(ports, port) {
			err = errors.Join(err, m.Delete(port))
		}
	}
	return err
}

func (f *filter) counts() (lines string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, port := range slices.Concat(f.count, f.drop) {
		if n := uint64(0); f.packets != nil && f.packets.Lookup(port, &n) == nil {
			lines = fmt.Sprintf("%sport %d: %d packets\n", lines, port, n)
		}
	}
	return lines
}

func (f *filter) report(out io.Writer) {
	last := ""
	for range time.Tick(250 * time.Millisecond) {
		if now := f.counts(); now != last {
			fmt.Fprint(out, now)
			last = now
		}
	}
}
