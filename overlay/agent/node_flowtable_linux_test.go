package agent_test

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const flowtableName = "cnikit_flowtable_cnikit"

// awaitFlowtable waits until the flowtable has a number of pods. It reports false if the kernel lacks flowtables.
func (h *host) awaitFlowtable(t *testing.T, pods int) (supported bool) {
	t.Helper()
	h.awaitStatus(t, func(r report) bool {
		details, _ := r.Features["flowtable"].(map[string]any)
		supported = details["unsupported"] == nil
		return isSettled(r) && (!supported || details["pods"] == float64(pods))
	})
	return supported
}

func TestFlowtableIsOptional(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1).start(t, "-flowtable")
	h := c.hosts[0]

	supported := h.awaitFlowtable(t, 1)
	unsupported := finding{Code: codes.FlowtableUnsupported}
	if supported {
		h.awaitNoNote(t, unsupported)
	} else {
		h.awaitNote(t, unsupported)
	}
	h.awaitNoFindings(t)
	h.awaitSocket(t)
	require.Equal(t, !supported, strings.Contains(h.runCommand(t, exitOK, "status"), "a flowtable needs Linux 6.1"))
	require.Equal(t, map[bool]int{false: 1}[supported], strings.Count(h.log(), "connections are not offloaded"))
	require.Equal(t, supported, strings.Contains(h.do(t, "nft list tables"), flowtableName))
	require.Contains(t, h.runCommand(t, exitOK, "plan"), "nothing to do")
	if !supported {
		return
	}

	old := regexp.MustCompile(`^6\.(\d|1[0-5])\.`).MatchString(h.do(t, "uname -r"))
	require.Equal(t, old,
		strings.Contains(h.runCommand(t, exitOK, "check", "-host-root", h.dir), codes.FlowtableInRuleset))

	h.restart(t, "-flowtable", "-flannel=beside")
	h.awaitOutput(t, "nft list tables", flowtableName, 0)
	h.restart(t, "-flowtable")
	h.awaitOutput(t, "nft list tables", flowtableName, 1)
	h.restart(t)
	h.awaitOutput(t, "nft list tables", flowtableName, 0)
	h.awaitOutput(t, "cat /proc/sys/net/netfilter/nf_flowtable_tcp_timeout", "30", 1)

	h.restart(t, "-flowtable")
	h.awaitOutput(t, "nft list tables", flowtableName, 1)
	require.NoError(t, c.pods[0].del(t))
	h.stop(t)
	h.uninstall(t, exitOK, "-bin-dir=")
	require.Empty(t, h.do(t, "nft list tables"))
}

// needOffload declares a test of offloaded connections. "make soak-flowtable" runs these in a guest.
func needOffload(t *testing.T) {
	cnitest.Need(t)
	testenv.Long(t)
	testenv.Since(t, 6, 1, "the flowtable")

	const rules = "table inet t { flowtable f { hook ingress priority 0; }; chain c { flow add @f; }; }"
	probe := rig.NewNamespace(t).Command(t.Context(), cnitest.Tool(t, "nft"), rules)
	testenv.Optional(t, "flowtables", "flowtable", probe.Run())
}

// readCounter returns the first number that a pattern finds in a file of /proc/net.
func (h *host) readCounter(t *testing.T, file, pattern string) (n int) {
	t.Helper()
	require.NoError(t, h.ns.Do(func() error {
		text, err := os.ReadFile("/proc/thread-self/net/" + file)
		if found := regexp.MustCompile(pattern).FindSubmatch(text); found != nil {
			n, _ = strconv.Atoi(string(found[1]))
		}
		return err
	}))
	return n
}

func (h *host) countForwarded(t *testing.T) int {
	return h.readCounter(t, "snmp", `Ip:(?: \d+){5} (\d+)`)
}

func (h *host) countSent(t *testing.T, link string) int {
	return h.readCounter(t, "dev", link+`:(?: *\d+\b){9} +(\d+)`)
}

// awaitOffloadedTrips returns after ten round trips that the IP layer of the host has not forwarded. It calls
// before ahead of them.
func (s stream) awaitOffloadedTrips(t *testing.T, h *host, before func()) {
	t.Helper()
	for began := time.Now(); ; require.Less(t, time.Since(began), patience, "the stream is not offloaded") {
		before()
		forwarded := h.countForwarded(t)
		s.roundTrip(t, 10)
		if forwarded > 0 && h.countForwarded(t) == forwarded {
			return
		}
	}
}

func (s stream) awaitOffload(t *testing.T, hosts ...*host) {
	t.Helper()
	for _, h := range hosts {
		s.awaitOffloadedTrips(t, h, func() {})
	}
}

// requireForwarded requires that the IP layer of the host forwards every packet.
func (s stream) requireForwarded(t *testing.T, h *host) {
	t.Helper()
	before := h.countForwarded(t)
	s.roundTrip(t, 100)
	require.GreaterOrEqual(t, h.countForwarded(t)-before, 200)
}

func TestFlowtableBesideOtherFeatures(t *testing.T) {
	needOffload(t)
	c := newCluster(t, 2)
	a, b := c.hosts[0], c.hosts[1]
	meter := &extensiontest.Extension{}
	extensiontest.Start(t, a.path("x", "guard", extension.SocketName), meter.Serve)
	a.flags = append(a.flags, "-extensions=directory", "-extension-dir", a.path("x"), "-extension-link",
		"-bpf-dir", extensiontest.BPFFS(t)+"/agent")
	for _, h := range c.hosts {
		require.NoError(t, os.Symlink("cnikit-bridge", filepath.Join(h.path("bin"), "cnikit-bandwidth")))
	}
	require.NoError(t, os.Rename(b.path("bin"), b.path("image")))
	b.flags = append(b.flags, "-plugin=ptp", "-bin-dir", b.path("bin"), "-executables", b.path("image"))

	c.start(t, "-flowtable", "-bandwidth")
	client, server := c.pods[0], c.pods[1]

	t.Run("hooks and counters see every packet", func(t *testing.T) {
		a.awaitHooks(t, extension.Attached, "pod/first/eth0", "overlay", "device")
		s := connect(t, client, server, server.endpoint())
		s.awaitOffload(t, b)
		port := netif.HostName("first", "eth0")
		var runs uint64
		var toPod, toTunnel int
		s.awaitOffloadedTrips(t, a, func() {
			runs, toPod, toTunnel = meter.Runs(), a.countSent(t, port), a.countSent(t, "cnikit.5000")
		})
		require.GreaterOrEqual(t, meter.Runs()-runs, uint64(10*2*3), "trips, directions, places")
		require.GreaterOrEqual(t, a.countSent(t, port)-toPod, 10)
		require.GreaterOrEqual(t, a.countSent(t, "cnikit.5000")-toTunnel, 10)
	})

	t.Run("TCP to a host port is not offloaded", func(t *testing.T) {
		web := b.addWebPod(t)
		connect(t, server, web, "192.0.2.2:80").requireForwarded(t, b)
		connect(t, client, web, "192.0.2.2:80").requireForwarded(t, b)
	})

	t.Run("bandwidth limits", func(t *testing.T) {
		for i, h := range c.hosts {
			for _, kind := range []string{"ingress", "both", "reference"} {
				requireLimits(t, h.addLimitedPod(t, kind), c.pods[1-i])
			}
		}
	})
}

// The flowtable takes part on a kernel that has it.
func TestFlowtableAndAllOtherTablesLoadFromASavedRuleset(t *testing.T) {
	long(t)
	h := newWireGuardCluster(t).hosts[0]
	h.put(t, "template", strings.Replace(templateWith(portmapPlugin),
		`"isGateway"`, `"ipMasq": true, "macspoofchk": true, "isGateway"`, 1))

	h.startOn(t, newShopAPI(t, h), "-network-policy", "-flowtable", "-backend=wireguard",
		"-masquerade=false", "-conflist-template", h.path("template"))
	h.awaitStatus(t, policiesHold)
	h.addAsKubelet(t, "db")
	h.addWebPod(t)

	tables := []string{
		"inet cnikit_overlay_cnikit", "inet cnikit_wireguard_cnikit", "inet cnikit_hostports", "inet cnikit_masquerade",
		"bridge cnikit_macs", "inet cnikit_policy_cnikit", "bridge cnikit_policy_cnikit", "bridge cnikit_sources_cnikit",
	}
	for _, table := range tables {
		h.awaitOutput(t, "nft list tables", table, 1)
	}
	if h.awaitFlowtable(t, 1) {
		h.awaitOutput(t, "nft list tables", flowtableName, 1)
	}
	h.stop(t)

	before := h.do(t, "nft list tables")
	h.put(t, "saved", "flush ruleset\n"+h.do(t, "nft list ruleset"))
	h.do(t, "nft -f "+h.path("saved"))
	require.Equal(t, before, h.do(t, "nft list tables"))

	page := readText(t, "../../docs/run/configure.md")
	documented := regexp.MustCompile("(?m)^nft list ruleset .*$").FindString(page)
	rules, err := h.ns.Command(t.Context(), cnitest.Tool(t, "sh"), "-c", documented).Output()
	require.NoError(t, err)
	h.put(t, "saved", string(rules))
	booted := newHost(t)
	booted.do(t, "nft -f "+h.path("saved"))
	for _, table := range tables {
		require.Contains(t, booted.do(t, "nft list tables"), table)
	}
}

const podRate = 1_000_000 // bits per second

// addLimitedPod attaches a pod with limits: by our plugin, or with the objects that the reference plugin creates.
func (h *host) addLimitedPod(t *testing.T, kind string) *pod {
	p := h.newPod(t, kind)
	require.NoError(t, h.callPlugins(t, func(r chain.Runner, l *chain.List) error {
		attachment := p.attachment()
		attachment.Capabilities["bandwidth"] = map[string]map[string]int{
			"ingress": {"ingressRate": podRate}, "both": {"ingressRate": podRate, "egressRate": podRate}, "reference": {},
		}[kind]
		result, err := r.Add(t.Context(), l, attachment)
		if err == nil {
			p.ips = append(p.ips, result.IPs[0].Address.Addr())
		}
		return err
	}))
	if port := netif.HostName(kind, "eth0"); kind == "reference" {
		bucket := fmt.Sprintf(" root tbf rate %d burst 72k latency 25ms", podRate)
		h.do(t, "ip link add bwp up type ifb")
		h.do(t, "tc qdisc add dev "+port+bucket)
		h.do(t, "tc qdisc add dev bwp"+bucket)
		h.do(t, "tc qdisc add dev "+port+" ingress")
		h.do(t, "tc filter add dev "+port+" parent ffff: u32 match u32 0 0 action mirred egress redirect dev bwp")
	}
	return p
}

// requireLimits requires that a pod without a limit for its egress is offloaded, too.
func requireLimits(t *testing.T, limited, other *pod) {
	const size, burst = 200 << 10, 72 << 10
	s := connect(t, other, limited, limited.endpoint())
	ways := [][2]net.Conn{{s.client, s.server}, {s.server, s.client}}
	if limited.name == "ingress" {
		s.awaitOffload(t, limited.host)
		ways = ways[:1]
	} else {
		limited.host.awaitStatus(t, func(r report) bool {
			omitted := r.Features["flowtable"].(map[string]any)["omitted"]
			return isSettled(r) && omitted == map[string]float64{"both": 1, "reference": 2}[limited.name]
		})
	}

	for _, way := range ways {
		s.awaitOffload(t, other.host)
		began := time.Now()
		require.NoError(t, transfer(way[0], way[1], size, patience))
		require.Greater(t, time.Since(began), (size-burst)*8*time.Second/podRate, limited.name)
	}
}

func TestFlowtableEndsADeniedConnectionInTime(t *testing.T) {
	needOffload(t)
	c := newCluster(t, 1).start(t, "-flowtable", "-plugin=ptp")
	h := c.hosts[0]
	server := h.runPod(t, "server")
	s := connect(t, c.pods[0], server, server.endpoint())
	s.awaitOffload(t, h)
	h.kill(t)

	s.awaitOffload(t, h)
	h.do(t, "iptables -A FORWARD -j DROP")
	changed := time.Now()
	for transfer(s.client, s.server, 1, 3*time.Second) == nil && transfer(s.server, s.client, 1, time.Second) == nil {
		require.Less(t, time.Since(changed), 2*time.Second)
	}
}

func TestFlowtableLeavesOutIsolatedPods(t *testing.T) {
	needOffload(t)
	h := newHost(t)
	h.startOn(t, newShopAPI(t, h), h.pluginFlags(t, "-serve=notices", "-network-policy", "-plugin=ptp", "-flowtable")...)
	h.awaitStatus(t, policiesHold)

	web, db := h.addAsKubelet(t, "web"), h.addAsKubelet(t, "db")
	s := connect(t, web, db, db.endpoint())
	require.True(t, h.awaitFlowtable(t, 1))
	s.requireForwarded(t, h)
}

func TestFlowtableDuringAChangeOfTheTunnel(t *testing.T) {
	needOffload(t)
	c := newWireGuardCluster(t)
	a, b := c.hosts[0], c.hosts[1]
	c.publishKeys(t)
	c.start(t, "-flowtable")
	s := connect(t, c.pods[1], c.pods[0], c.pods[0].endpoint())
	s.awaitOffload(t, a, b)

	for _, step := range [][]string{{"-also-receive=wireguard"}, {"-backend=wireguard", "-also-receive=vxlan"}} {
		for _, h := range c.hosts {
			h.restart(t, append(step, "-flowtable")...)
			h.awaitOutput(t, "nft list tables", flowtableName, 0)
			s.requireForwarded(t, h)
		}
	}

	for _, h := range c.hosts {
		h.restart(t, "-flowtable", "-backend=wireguard")
	}
	s.awaitOffload(t, a, b)
	require.NotRegexp(t, `eth0|cnikit\.5000`, a.do(t, "nft list table inet "+flowtableName))
}
