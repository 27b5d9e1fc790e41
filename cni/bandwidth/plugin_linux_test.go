package bandwidth_test

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/link"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bandwidth"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestConformance(t *testing.T) {
	cnitest.Need(t, "veth", "ifb")
	target, err := cnitest.KnownTarget("bandwidth", "")
	require.NoError(t, err)
	target.Path = plugintest.Path(t, "bandwidth=cnikit-bandwidth")
	options := cnitest.Options{Parallel: true, Strict: true, Kills: cnitest.Scale(t, 3)}
	if cnitest.Scale(t, 1) == 1 { // CNIKIT_SCALE=2 runs all cases
		options.Run = "^(chaining/.*|check/after-add|del/(repeated|leaves-nothing)|gc/removes-stale)$"
	}
	cnitest.Run(t, target, options)
}

// lab is a node with the address 10.0.0.1 on "end", and a container with 10.0.0.2.
type lab struct {
	*testing.T
	node, pod *cnitest.Namespace
}

func newLab(t *testing.T) lab {
	t.Parallel()
	cnitest.Need(t, "veth", "ifb")
	l := lab{T: t}
	for _, ns := range []**cnitest.Namespace{&l.node, &l.pod} {
		var err error
		*ns, err = cnitest.NewNamespace()
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, (*ns).Remove()) })
	}
	l.run(l.node, "ip link add end type veth peer eth0 netns "+l.pod.Path(), "ip addr add 10.0.0.1/24 dev end",
		"ip link set end addrgenmode none up")
	l.run(l.pod, "ip addr add 10.0.0.2/24 dev eth0", "ip link set eth0 addrgenmode none up")
	node, err := netif.Open(l.node.Path())
	require.NoError(t, err)
	defer node.Close()
	require.NoError(t, node.Named("end").WaitRunning(t.Context())) // the kernel adds a route at that time
	return l
}

func (l lab) run(ns *cnitest.Namespace, commands ...string) string {
	var all []byte
	for _, command := range commands {
		words := strings.Fields(command)
		out, err := ns.Command(l.Context(), cnitest.Tool(l, words[0]), words[1:]...).CombinedOutput()
		require.NoError(l, err, "%s: %s", command, out)
		all = append(all, out...)
	}
	return string(all)
}

func (l lab) call(command cni.Command, members string) error {
	return l.node.Do(func() error {
		_, err := bandwidth.Handler().Handle(l.Context(), cni.Invocation{
			Command: command, ContainerID: "c1", IfName: "eth0", NetNS: l.pod.Path(),
			Config: fmt.Appendf(nil, `{"cniVersion": "1.1.0", "name": "pods", "type": "bandwidth", %s,
				"prevResult": {"cniVersion": "1.1.0"}}`, cmp.Or(members, `"x": 0`)),
		})
		return err
	})
}

func (l lab) state() cnitest.State {
	s, err := l.node.State()
	require.NoError(l, err)
	return s
}

// transfer returns the time that 300 kB need over TCP to an address.
func (l lab) transfer(from, to *cnitest.Namespace, address string) time.Duration {
	const size = 300_000
	var listener net.Listener
	var sender net.Conn
	require.NoError(l, to.Do(func() (err error) { listener, err = net.Listen("tcp4", address+":0"); return err }))
	defer listener.Close()
	target := listener.Addr().String()
	require.NoError(l, from.Do(func() (err error) { sender, err = net.Dial("tcp4", target); return err }))
	defer sender.Close()
	receiver, err := listener.Accept()
	require.NoError(l, err)
	defer receiver.Close()
	require.NoError(l, receiver.SetDeadline(time.Now().Add(time.Minute)))
	began := time.Now()
	go func() { _, _ = sender.Write(make([]byte, size)) }()
	_, err = io.CopyN(io.Discard, receiver, size)
	require.NoError(l, err)
	return time.Since(began)
}

// annotated is the request of containerd for 2M and 1M, with its capital letters and its bursts.
const annotated = `"runtimeConfig": {"bandwidth": {"IngressRate": 2000000, "IngressBurst": 4294967295,
	"EgressRate": 1000000, "EgressBurst": 4294967295}}`

// limited requires the least times that the buckets allow after their bursts of 72 KiB. Load only adds to them.
func (l lab) limited() {
	in, out := l.transfer(l.node, l.pod, "10.0.0.2"), l.transfer(l.pod, l.node, "10.0.0.1")
	l.Logf("300 kB to the container at 2 Mbit/s: %v; from it at 1 Mbit/s: %v", in, out)
	require.Greater(l, in, 900*time.Millisecond)
	require.Greater(l, out, 1800*time.Millisecond)
}

func TestPacketsAreLimited(t *testing.T) {
	l := newLab(t)
	before := l.state()
	require.NoError(t, l.call(cni.CommandAdd, annotated))
	l.limited()
	require.NoError(t, l.call(cni.CommandCheck, annotated))
	require.NoError(t, l.call(cni.CommandDel, ""))
	require.Empty(t, before.Diff(l.state()))
	t.Log("without a limit:", l.transfer(l.pod, l.node, "10.0.0.1"))
}

func TestBesideOtherFilters(t *testing.T) {
	for _, qdisc := range []string{"clsact", "ingress"} {
		t.Run(qdisc, func(t *testing.T) {
			l := newLab(t)
			l.run(l.node, "tc qdisc add dev end "+qdisc, "ip link add copies type ifb", "ip link set copies up",
				"tc filter add dev end ingress priority 155 u32 match u32 0 0 action mirred egress mirror dev copies continue")
			before := l.state()
			require.NoError(t, l.call(cni.CommandAdd, annotated))
			l.limited()
			require.NotContains(t, l.run(l.node, "tc -s filter show dev end ingress priority 155"), "Sent 0 bytes")
			require.NoError(t, l.call(cni.CommandDel, annotated))
			require.NotRegexp(t, `(?m)^(- |\+ [lq]|\+ filter.*65535)`, before.Diff(l.state()))
		})
	}
}

func TestBesideTCX(t *testing.T) {
	testenv.RealRoot(t)
	l := newLab(t)
	program, err := ebpf.NewProgram(&ebpf.ProgramSpec{
		Type: ebpf.SchedCLS, Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, -1), asm.Return()}, // TCX_NEXT
	})
	require.NoError(t, err)
	defer program.Close()
	for _, point := range []ebpf.AttachType{ebpf.AttachTCXIngress, ebpf.AttachTCXEgress} {
		require.NoError(t, l.node.Do(func() error {
			end, err := net.InterfaceByName("end")
			if err != nil {
				return err
			}
			attached, err := link.AttachTCX(link.TCXOptions{Interface: end.Index, Program: program, Attach: point})
			if err == nil {
				t.Cleanup(func() { _ = attached.Close() })
			}
			if errors.Is(err, link.ErrNotSupported) { // before Linux 6.6 programs are filters
				return nil
			}
			return err
		}))
	}
	before := l.state()
	require.NoError(t, l.call(cni.CommandAdd, annotated))
	l.limited()
	require.NoError(t, l.call(cni.CommandDel, annotated))
	require.Empty(t, before.Diff(l.state()))
}

func TestBuckets(t *testing.T) {
	l := newLab(t)
	runtime := func(rate, burst string) string {
		return `"runtimeConfig": {"bandwidth": {"ingressRate": ` + rate + `, "ingressBurst": ` + burst + `}}`
	}
	for members, want := range map[string]string{
		runtime("80000000", "2147483647"):                      `rate 80Mbit burst (1000000b|977Kb)`,
		runtime("80000000", "34359738359"):                     `rate 80Mbit burst (1000000b|977Kb)`,
		runtime("80000000", "0"):                               `rate 80Mbit burst (1000000b|977Kb)`,
		runtime("8000000", "80000"):                            `rate 8Mbit burst 10000b`,
		runtime("1000", "4294967295"):                          `rate 1Kbit burst 34\d+b`,
		runtime("1000000000000000", "4294967295"):              `rate 1000Tbit`,
		`"ingressRate": 8000000, "ingressBurst": 8`:            `rate 8Mbit burst 1564b`,
		`"ingressRate": 8000000, ` + runtime("1000", "0"):      `rate 8Mbit burst (100000b|98Kb)`,
		`"ingressRate": 800000000, "ingressBurst": 4294967295`: `rate 800Mbit burst (512Mb|5368\d+b)`,
		"": `qdisc noqueue`,
	} {
		require.NoError(t, l.call(cni.CommandAdd, members), members)
		require.Regexp(t, want, l.run(l.node, "tc qdisc show dev end"), members)
		require.NoError(t, l.call(cni.CommandCheck, members), members)
		require.NoError(t, l.call(cni.CommandDel, members), members)
	}
}

func TestCheckAndRepair(t *testing.T) {
	l := newLab(t)
	require.NoError(t, l.call(cni.CommandAdd, annotated))
	ifb := strings.Fields(l.run(l.node, "ip -brief link show type ifb"))[0]
	for _, damage := range []string{
		"tc qdisc del dev end root", "tc qdisc del dev end clsact", "tc qdisc del dev " + ifb + " root",
		"ip link set " + ifb + " down", "ip link del " + ifb,
	} {
		l.run(l.node, damage)
		require.Error(t, l.call(cni.CommandCheck, annotated), damage)
		require.NoError(t, l.call(cni.CommandAdd, annotated), damage)
		require.NoError(t, l.call(cni.CommandCheck, annotated), damage)
	}
}

func TestRefused(t *testing.T) {
	l := newLab(t)
	l.run(l.node, "tc qdisc add dev end root handle 1: tbf rate 1mbit burst 10k limit 10k")
	before := l.state()
	for members, want := range map[string]string{
		`"ingressBurst": 1`: "ingressBurst=1: needs a rate",
		`"egressRate": -1`:  "egressRate=-1",
		`"runtimeConfig": {"bandwidth": {"egressRate": 10}}`: "runtimeConfig.bandwidth.egressRate=10: is not between",
		`"egressRate": 1000, "egressBurst": 34359738360`:     "is 4 GiB or more",
		`"shapedSubnets": ["10.0.0.0/8"]`:                    "limits apply to all traffic",
		annotated:                                            "remove the other plugin that limits bandwidth",
	} {
		require.ErrorContains(t, l.call(cni.CommandAdd, members), want)
		require.Empty(t, before.Diff(l.state()))
	}
	l.run(l.pod, "ip link del eth0", "ip link add eth0 type ifb")
	require.ErrorContains(t, l.call(cni.CommandAdd, annotated), "needs a veth or netkit pair")
	require.NoError(t, l.call(cni.CommandAdd, ""))
	require.NoError(t, l.call(cni.CommandDel, annotated))
}
