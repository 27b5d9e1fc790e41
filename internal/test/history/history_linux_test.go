package history

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"os"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/internal/wait"
)

func TestHistories(t *testing.T) {
	testenv.Soak(t, "history")
	first := firstSeed(t)
	last := first + testenv.Scale(t, 2) - 1
	images := buildImages(t)

	selected := false
	for seed := first; seed <= last; seed++ {
		t.Run(fmt.Sprintf("%03d", seed), func(t *testing.T) {
			selected = true
			t.Parallel()

			h := newHistory(t, images)
			h.again = fmt.Sprintf("make soak-history %s=%d RUN=%s", firstSeedVariable, seed, t.Name())
			h.run(generate(seed))
		})
	}

	if !selected {
		t.Errorf("-run selects none of the seeds %d to %d; set %s to the one that you want", first, last, firstSeedVariable)
	}
}

const firstSeedVariable = "CNIKIT_FIRST_SEED"

func firstSeed(t *testing.T) int {
	text := cmp.Or(os.Getenv(firstSeedVariable), "1")

	seed, err := strconv.Atoi(text)
	if err != nil || seed < 1 {
		t.Fatalf("%s=%q: is not a number of at least 1; leave it out for 1", firstSeedVariable, text)
	}
	return seed
}

// TestReplay plays the steps in the file that CNIKIT_HISTORY names, if it is set.
func TestReplay(t *testing.T) {
	testenv.Soak(t, "history")

	if path := os.Getenv("CNIKIT_HISTORY"); path != "" {
		h := newHistory(t, buildImages(t))
		h.again = "make soak-history RUN=TestReplay CNIKIT_HISTORY=" + path
		h.run(readSteps(t, path))
	}
}

// A history is a cluster on which steps are played. The test's goroutine plays them and owns the nodes, while each pod
// has a goroutine that acts as its kubelet.
type history struct {
	t       *testing.T
	ctx     context.Context // ends at the first failure
	cancel  context.CancelFunc
	running sync.WaitGroup
	again   string // the command that plays the same steps

	api        apiServer
	underlay   *cnitest.Underlay
	wire       *rig.Host // has the underlay's bridge
	images     [2]image  // of this tree and of the last release
	wireGuard  bool
	agentFlags []string
	nodes      map[string]*node

	mu        sync.Mutex // guards the rest, and all pods and sandboxes
	model     *model
	pods      []*pod                  // all that were ever created
	sandboxes []*sandbox              // the same, and the outside host
	routers   string                  // the namespace whose pods may send from any address
	vanished  map[netip.Addr]*sandbox // those that ran when their node left, by their first IP
	arrivals  map[flow]arrival
	journal   strings.Builder
	counts    map[string]int
}

func newHistory(t *testing.T, images [2]image) *history {
	testenv.Kernel(t, testenv.VXLAN, testenv.IFB)
	testenv.BridgeNetfilter(t)
	for _, tool := range []string{"bridge", "ip", "iptables-nft-restore", "nft", "nsenter", "setpriv", "strace"} {
		testenv.Tool(t, tool)
	}

	h := &history{
		t: t, api: newAPIServer(t), images: images, nodes: map[string]*node{},
		model: newModel(), vanished: map[netip.Addr]*sandbox{}, arrivals: map[flow]arrival{}, counts: map[string]int{},
	}
	h.ctx, h.cancel = context.WithCancel(t.Context())
	h.underlay, h.wire = rig.NewUnderlay(t, 1500)

	for i, namespace := range namespaces {
		h.setTeam(namespace, teams[i%len(teams)])
	}
	return h
}

func (h *history) run(steps []step) {
	defer h.end()
	h.addOutsideHost()
	h.running.Go(h.chatter)

	for _, s := range steps {
		h.mu.Lock()
		fmt.Fprintf(&h.journal, "%s  # %s\n", encode(s), timestamp())
		h.counts["steps"]++
		h.mu.Unlock()

		h.play(s)
		wait.Sleep(h.ctx, time.Duration(s.Pause)*time.Millisecond)
		if h.ctx.Err() != nil {
			return
		}
	}
}

func (h *history) play(s step) {
	n := h.nodes[s.Node]
	if n != nil && !n.member && s.Do != "rejoin" {
		return
	}

	h.recordFaults(s)
	switch s.Do {
	case "backend": // before the nodes join
		h.useBackend(s.How)
	case "routers": // also before they join
		h.setRouters(s.Name)
	case "join":
		h.addNode(s)
	case "leave":
		n.leave(s.How)
	case "rejoin":
		n.rejoin(s)
	case "readdress":
		n.readdress(s)
	case "agent":
		n.setAgent(s.How)
	case "release":
		n.changeRelease()
	case "api":
		n.setAPI(s.How)
	case "damage":
		n.damage(s.How)
	case "ban":
		n.ban(s.Name)
	case "disk":
		n.setDisk(s.How)
	case "reboot":
		n.reboot()
	case "heal":
		h.heal()
	default:
		h.changeWorkload(s)
	}
}

// changeWorkload plays the steps that the model follows. It holds the lock, so that no packet is judged in between.
func (h *history) changeWorkload(s step) {
	h.mu.Lock()
	defer h.mu.Unlock()

	switch p := h.podNamed(s.Name); {
	case s.Do == "policy":
		h.model.apply(s.Policy)
		h.api.applyPolicy(s.Policy)
	case s.Do == "install":
		h.install(s)
	case s.Do == "team":
		h.setTeam(s.Name, s.How)
	case s.Do == "start":
		if p != nil { // as if a StatefulSet replaced a force-deleted pod
			p.stop(forced, nil)
		}
		h.startPod(s)
	case p == nil || p.ending != "":
	case s.Do == "label":
		p.setApp(s.How)
	case s.Do == "restart":
		p.restart(s.Hit)
	case s.Do == "stop":
		p.stop(s.How, s.Hit)
	default:
		h.t.Fatalf("unknown step %q", s.Do)
	}
}

// install creates a namespace with a policy, while the step's node cannot learn of them. It needs history.mu.
func (h *history) install(s step) {
	h.setTeam(s.Policy.Namespace, s.How)
	h.api.applyPolicy(s.Policy)

	// A cluster's very first policy can come too late: SECURITY.md, "Where policies are not enforced".
	if h.model.mayLackPolicies() || h.nodes[s.Node].mayHave(opensNewNamespaces) {
		h.model.apply(s.Policy)
		return
	}
	h.counts["namespaces installed during an outage"]++
	h.model.applyToPast(s.Policy)
}

func (h *history) setRouters(namespace string) {
	h.agentFlags = append(h.agentFlags, "-network-policy-routers="+namespace)

	h.mu.Lock()
	defer h.mu.Unlock()
	h.routers = namespace
}

// These are the ways in which the nodes are connected.
const vxlan, vxlanWithRanges, wireGuard = "vxlan", "vxlan with pod ranges", "wireguard"

func (h *history) useBackend(backend string) {
	if backend == vxlan {
		return
	}

	h.wireGuard = backend == wireGuard
	h.agentFlags = append(h.agentFlags, "-wireguard-pod-ranges=10.244.0.0/16,fd00::/24")
	if h.wireGuard {
		h.agentFlags = append(h.agentFlags, "-backend=wireguard", "-advertise")
	}
	if h.wireGuard && testenv.Probe(testenv.WireGuard) != nil {
		h.agentFlags = append(h.agentFlags, "-wireguard-userspace", testenv.WireGuardGo(h.t))
	}
	h.watchUnderlay()
}

func (h *history) setTeam(namespace, team string) {
	h.model.teams[namespace] = append(h.model.teams[namespace], team)
	h.api.putNamespace(namespace, team)
}

// addOutsideHost adds a machine that is no node. It is also the nodes' default gateway, but forwards nothing.
func (h *history) addOutsideHost() {
	host := rig.NewHost(h.t)
	host.Join(h.underlay, outsideIP+"/24", outsideIPv6+"/64")

	h.mu.Lock()
	defer h.mu.Unlock()
	outside := h.newSandbox(h.ctx, nil, host.Namespace)
	outside.start([]netip.Addr{netip.MustParseAddr(outsideIP)})
}

// fail ends the history. Only the first failure is reported, because the others tend to follow from it.
func (h *history) fail(format string, args ...any) {
	if h.ctx.Err() == nil {
		h.t.Errorf("%s %s", timestamp(), fmt.Sprintf(format, args...))
		h.cancel()
	}
}

// note adds a comment to the journal, and counts it.
func (h *history) note(kind, format string, args ...any) {
	h.mu.Lock()
	defer h.mu.Unlock()

	if h.ctx.Err() == nil {
		text := strings.ReplaceAll(fmt.Sprintf(format, args...), "\n", "; ")
		fmt.Fprintf(&h.journal, "# %s %s: %s\n", timestamp(), kind, text)
		h.counts[kind]++
	}
}

// timestamp has the precision of the agents' logs.
func timestamp() string { return time.Now().Format("15:04:05.000") }

func (h *history) end() {
	h.cancel()
	h.mu.Lock()
	for _, s := range h.sandboxes {
		s.stop()
	}
	h.mu.Unlock()
	h.running.Wait()

	h.t.Log(h.counts)
	if h.t.Failed() {
		h.t.Logf("to replay it, run %q, or save these lines in a file and name that in CNIKIT_HISTORY:\n%s",
			h.again, &h.journal)
	}
}
