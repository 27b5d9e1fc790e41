package lab

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/datapath/attach"
)

const (
	extensionProgram = "datapath-extension"
	extensionName    = "ports.example.com"

	countedPort, droppedPort = 53, 69
)

// bpfDir is the mount point of the lab's bpffs. Names of labs do not have a dash.
func (o options) bpfDir() string { return o.dir() + "-bpf" }

// extended is a node whose agent hosts examples/datapath-extension, and a pod of another node that sends to it.
type extended struct {
	*lab
	node      *node
	from      *pod
	processes []*cnitest.Cmd
	sent      int // datagrams for each port
	open      map[endpoint]*net.UDPConn
}

// endpoint is a UDP port of a pod.
type endpoint struct {
	pod  *pod
	port int
}

// hostExtension adds a node with extensions, takes one through its life, and retires the node.
func (l *lab) hostExtension(ctx context.Context) error {
	_, missing := exec.LookPath(filepath.Join(l.bin, extensionProgram))
	if _, err := attach.Probe(); err != nil || missing != nil {
		l.out.say("omitted: %v", errors.Join(err, missing))
		return nil
	}
	for _, n := range l.nodes { // the new node has the address of the node that left, and another MAC address
		if err := n.operate(ctx, "ip", "neigh", "flush", "to", nodeAddr(len(l.nodes)+1).String(), "dev", "eth0"); err != nil {
			return err
		}
	}
	n, err := l.addNode(ctx)
	if err != nil {
		return err
	}
	x, root := &extended{lab: l, node: n, from: l.nodes[0].pods[0], open: map[endpoint]*net.UDPConn{}}, filepath.Join(l.bpfDir(), "agent")
	defer x.kill()
	defer x.closeSockets()
	n.flags = []string{"-extensions=directory", "-extension-policy=Always", "-extension-link", "-extension-dir", x.sockets(), "-bpf-dir", root}
	if err := os.MkdirAll(x.sockets(), 0o755); err != nil {
		return err
	}
	if err := mountBPF(l.bpfDir()); err != nil {
		return fmt.Errorf("mount a bpf file system: %w", err)
	}
	for _, run := range []func(context.Context) error{l.admitLast, x.appear, x.upgrade, x.die, x.comeBack, l.leaveNode} {
		if err := run(ctx); err != nil {
			return err
		}
	}
	if left := files(root); len(left) > 0 {
		return &failure{"no pins after uninstall", strings.Join(left, "\n")}
	}
	return unmountBPF(l.bpfDir())
}

func (x *extended) sockets() string { return filepath.Join(x.node.dir, "extensions") }

func (x *extended) output() string {
	return filepath.Join(x.node.dir, fmt.Sprintf("extension-%d.log", len(x.processes)))
}

// start starts a process of the extension, and waits until all pods have its hooks in at least a generation.
func (x *extended) start(ctx context.Context, version string, generation int) (time.Duration, error) {
	cmd := x.node.ns.Command(ctx, filepath.Join(x.bin, extensionProgram), "-socket", filepath.Join(x.sockets(), extensionName, "plugin.sock"),
		"-version", version, "-count", fmt.Sprint(countedPort), "-drop", fmt.Sprint(droppedPort))
	x.processes = append(x.processes, cmd)
	out, err := os.Create(x.output())
	if err != nil {
		return 0, err
	}
	cmd.Stdout, cmd.Stderr = out, x.node.log
	if err := errors.Join(cmd.Start(), out.Close()); err != nil {
		return 0, err
	}
	return await(ctx, patience, "the hooks of version "+version+" at each pod", func() (string, error) {
		s, err := x.node.status()
		for _, p := range x.node.pods {
			if place := s.Features.Extensions["pod/"+p.name+"/eth0"]; place.Extensions[extensionName] != "attached" || place.Generation < generation {
				return fmt.Sprintf("%s: %+v%s", p.name, place, x.node.lastWords()), err
			}
		}
		return "", err
	})
}

func (x *extended) kill() {
	for _, cmd := range x.processes {
		if cmd.Process != nil && cmd.ProcessState == nil {
			_, _ = cmd.Process.Kill(), cmd.Wait()
		}
	}
}

// socket returns the socket of an endpoint. It stays open during the step: a child process keeps the port of a closed
// socket bound from its fork to its exec.
func (x *extended) socket(at endpoint) (*net.UDPConn, error) {
	if socket := x.open[at]; socket != nil {
		return socket, nil
	}
	err := at.pod.ns.Do(func() error {
		socket, err := net.ListenUDP("udp4", &net.UDPAddr{Port: at.port})
		if err == nil {
			x.open[at] = socket
		}
		return err
	})
	return x.open[at], err
}

func (x *extended) closeSockets() {
	for _, socket := range x.open {
		_ = socket.Close()
	}
}

// send sends a datagram to each port of a pod. Only the second must arrive.
func (x *extended) send(to *pod) error {
	var sockets []*net.UDPConn
	for _, at := range []endpoint{{x.from, 0}, {to, droppedPort}, {to, countedPort}} {
		socket, err := x.socket(at)
		if err != nil {
			return err
		}
		sockets = append(sockets, socket)
	}
	for _, port := range []uint16{droppedPort, countedPort} {
		if _, err := sockets[0].WriteToUDPAddrPort([]byte{0}, netip.AddrPortFrom(to.addrs[ipv4], port)); err != nil {
			return err
		}
	}
	x.sent++
	if counted, dropped := arrives(sockets[2], patience), arrives(sockets[1], 5*time.Millisecond); !counted || dropped {
		return &failure{fmt.Sprintf("a datagram only at port %d of %s", countedPort, to.name), fmt.Sprintf("there: %t, at port %d: %t", counted, droppedPort, dropped)}
	}
	return nil
}

func arrives(socket *net.UDPConn, limit time.Duration) bool {
	_ = socket.SetReadDeadline(time.Now().Add(limit))
	_, err := socket.Read(make([]byte, 1))
	return err == nil
}

// counted waits until the latest process has printed the number of all datagrams.
func (x *extended) counted(ctx context.Context) error {
	want := fmt.Sprintf("port %d: %d packets\nport %d: %[2]d packets\n", countedPort, x.sent, droppedPort)
	_, err := await(ctx, patience, want, func() (string, error) {
		out, err := os.ReadFile(x.output())
		if strings.HasSuffix(string(out), want) {
			return "", nil
		}
		return fmt.Sprintf("%q", out), err
	})
	return err
}

func (x *extended) appear(ctx context.Context) error {
	took, err := x.start(ctx, "1", 2)
	if err == nil {
		err = errors.Join(x.send(x.node.pods[0]), x.counted(ctx))
	}
	if err == nil {
		x.out.say("appears: hooks at the running pods after %s; port %d is counted, port %d dropped", milliseconds(took), countedPort, droppedPort)
	}
	return err
}

func (x *extended) upgrade(ctx context.Context) (err error) {
	upgraded := make(chan error, 1)
	go func() {
		_, err := x.start(ctx, "2", 3)
		upgraded <- err
	}()
	for err == nil && len(upgraded) == 0 {
		err = x.send(x.node.pods[0])
	}
	if err = errors.Join(err, <-upgraded); err == nil {
		err = x.counted(ctx)
	}
	if err == nil {
		x.out.say("upgraded under traffic: the hooks saw all %d datagrams", 2*x.sent)
	}
	return err
}

func (x *extended) die(ctx context.Context) error {
	x.kill()
	late, err := x.startPod(ctx, x.node, "late")
	if err != nil {
		return err
	}
	x.node.pods = append(x.node.pods, late)
	if err = errors.Join(x.send(x.node.pods[0]), x.send(late)); err == nil {
		x.out.say("killed with -9: the hooks stay, and a new pod gets them from the cache")
	}
	return err
}

func (x *extended) comeBack(ctx context.Context) error {
	defer x.kill()
	took, err := x.start(ctx, "2", 1)
	if err == nil {
		err = x.counted(ctx)
	}
	if err == nil {
		x.out.say("back after %s, with the counts from its absence", milliseconds(took))
	}
	return err
}
