package history

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/internal/wait"
)

// healTime allows for a periodic resync, which alone notices that a disk has room again, and for a busy machine.
const healTime = 3 * time.Minute

// heal ends all faults, and waits until the cluster matches the model.
func (h *history) heal() {
	began := time.Now()
	for _, n := range h.members() {
		n.setDisk("")
		n.setAPI("up")
		n.setAgent("run")
	}
	h.collectPods()
	h.await(h.unsettledPods, h.strandedPods)

	h.await(h.tracesOfFormerNodes, h.complaints, h.leftovers, h.compareTraffic,
		h.failedChecks, h.complaints, h.compareTraffic)
	for _, n := range h.members() {
		n.judgeWarnings()
	}
	h.note("healed", "after %v", time.Since(began).Round(time.Second))
	h.forget()
}

// await repeats some checks until they all pass in a row.
func (h *history) await(checks ...func() []string) {
	deadline := time.Now().Add(healTime)

	for i := 0; i < len(checks) && h.ctx.Err() == nil; {
		wrong := checks[i]()
		switch {
		case len(wrong) == 0:
			i++
		case time.Now().After(deadline):
			h.fail("not healed after %v, with %d faults:\n%s", healTime, len(wrong),
				strings.Join(wrong[:min(len(wrong), 20)], "\n"))
		default:
			i = 0
			wait.Sleep(h.ctx, 2*time.Second)
		}
	}
}

// forget makes the model strict again: from now on, no node may act on an earlier state.
func (h *history) forget() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.model.forget()

	for _, p := range h.pods {
		p.apps.forget()
		switch {
		case p.exists():
			p.ips = slices.Clone(p.sandbox.ips)
		case p.ending == stuck && h.api.hasPod(p):
			p.ips = p.reported
		default:
			p.ips = nil
		}
	}

	for _, n := range h.members() {
		n.lostDELs, n.newcomer = false, false
		n.ranLastRelease = n.runsLastRelease()
		clear(n.faults)
		n.noRules.end()
		n.noRoutes.end()
	}
}

func (h *history) unsettledPods() (wrong []string) {
	h.mu.Lock()
	defer h.mu.Unlock()

	for _, p := range h.pods {
		runs := p.sandbox != nil && p.sandbox.runs() && p.sandbox.ctx.Err() == nil
		switch {
		case !p.exists():
		case p.ending != "":
			wrong = append(wrong, fmt.Sprintf("%s on %s does not end", p, p.node.name))
		case !runs:
			wrong = append(wrong, fmt.Sprintf("%s on %s does not start", p, p.node.name))
		}
	}
	return wrong
}

// strandedPods lists the pods with IPs from former Pod CIDRs. As the operator would, it restarts those that the agent
// names: docs/run/troubleshooting.md, "Pods on different nodes cannot talk".
func (h *history) strandedPods() (wrong []string) {
	for _, n := range h.members() {
		status, _ := n.machine.Load().shell("cat /run/cnikit/status.json")

		h.mu.Lock()
		for _, s := range h.runningSandboxes() {
			if s.node() != n || !s.stranded {
				continue
			}

			wrong = append(wrong, fmt.Sprintf("%s is stranded with %v, and the status is %s", s, s.ips, status))
			if strings.Contains(status, s.pod.String()) {
				s.pod.restart(nil)
			}
		}
		h.mu.Unlock()
	}
	return wrong
}

// complaints lists what the agents report, and the watches that they have not resumed.
func (h *history) complaints() (wrong []string) {
	for _, n := range h.members() {
		n.setAgent("run") // fails the test if the agent has ended

		var status struct {
			Ready, Stale bool
			Findings     []finding
			Problems     []any
		}
		text, _ := n.machine.Load().shell("cat /run/cnikit/status.json")
		err := json.Unmarshal([]byte(text), &status)

		faults := slices.DeleteFunc(status.Findings, h.blamesGreedyPod)
		if err != nil || !status.Ready || status.Stale || len(faults)+len(status.Problems) > 0 {
			wrong = append(wrong, fmt.Sprintf("the status of %s is %s", n.name, text))
		}
	}

	// Traffic cannot show that a node has missed a policy which selects none of its pods yet.
	watches := map[string]int{}
	for _, watch := range h.api.Watches() {
		watches[watch.Resource]++
	}
	for _, resource := range []string{"nodes", "namespaces", "networkpolicies", "clusternetworkpolicies"} {
		if watches[resource] < len(h.members()) {
			wrong = append(wrong, fmt.Sprintf("only %d agents watch %s", watches[resource], resource))
		}
	}
	return wrong
}

func (h *history) failedChecks() (wrong []string) {
	h.mu.Lock()
	running := h.runningSandboxes()
	h.mu.Unlock()

	for _, s := range running {
		if s.pod == nil {
			continue
		}
		if err := s.pod.check(s); err != nil {
			wrong = append(wrong, fmt.Sprintf("CHECK of %s: %v", s.pod, err))
		}
	}
	return wrong
}

// stateScript prints a node's links, routes and files, and then its rules. It leaves out the index of the leases, which
// is only a cache, and the position at which the search for a free IP continues.
const stateScript = `
	ip -o link; ip route; ip -6 route
	find /run/cnikit /var/lib/cni -name .cnikit -prune -o -name 'last_reserved_ip*' -o \
		-print -type f -exec cat {} \; -exec echo \;
	echo ` + rulesFollow + `
	nft list ruleset`

const rulesFollow = "RULES"

var (
	// trace matches the container ID, a link or an IP of any pod, and the temporary file of a killed program.
	trace = regexp.MustCompile(`\b(sandbox\d{4}|veth\w{8,}|bw\w{13})\b|` +
		`\b(10\.244\.\d\.([2-9]|1[0-4])|fd00:\d::[2-9a-e])\b/?|\S*(\.tmp\b|-tmp-|/\.new-)\S*`)

	// The elements of these sets time out by themselves, or are the bounds of ranges.
	otherSets = regexp.MustCompile(`set (revoked|spoofing|refused|opened|reserved|all_pods|unknown_pods|clients)[^}]*}`)
)

// leftovers lists the traces of pods that are gone.
func (h *history) leftovers() (wrong []string) {
	for _, n := range h.members() {
		m := n.machine.Load()
		text, err := m.shell(stateScript)
		if err != nil {
			return []string{fmt.Sprintf("read the state of %s: %v\n%s", n.name, err, text)}
		}
		files, rules, _ := strings.Cut(otherSets.ReplaceAllString(text, ""), rulesFollow)

		h.mu.Lock()
		own, peers := h.expectedTraces(n)
		found := slices.Concat(n.unexpected(files, own), n.unexpected(rules, slices.Concat(own, peers)))
		collect := len(found) > 0 && n.lostDELs
		h.mu.Unlock()

		// Only a lost DEL needs the operator: docs/run/troubleshooting.md, "Pod IPs run out". On the
		// node itself, gc would see the pods of parallel histories, which have the same IPs.
		if collect {
			container := fmt.Sprint(m.agent.Process.Pid)
			out, err := m.shell(`nsenter -m -p -t $1 "$2" gc -gc-grace=0`, container, n.agentProgram())
			h.note("gc", "on %s: %q, %v", n.name, out, err)
		}
		wrong = append(wrong, found...)
	}
	return wrong
}

// expectedTraces returns the names and IPs of a node's own pods, and the IPs that its rules may have as peers.
func (h *history) expectedTraces(n *node) (own, peers []string) {
	add := func(to *[]string, ips []netip.Addr) {
		for _, ip := range ips {
			*to = append(*to, ip.String())
		}
	}

	for _, p := range h.pods {
		switch s := p.sandbox; {
		case p.exists() && p.node == n:
			own = append(append(own, s.id()), s.links...)
			add(&own, s.ips)
		case p.exists():
			add(&peers, s.ips)
		case p.ending == stuck && h.api.hasPod(p):
			add(&peers, p.reported)
		}
	}
	return own, peers
}

func (n *node) unexpected(text string, expected []string) (wrong []string) {
	for line := range strings.Lines(text) {
		for _, found := range trace.FindAllString(line, -1) {
			if isPrefix := strings.HasSuffix(found, "/"); !isPrefix && !slices.Contains(expected, found) {
				wrong = append(wrong, fmt.Sprintf("%s still has %s in: %.300s", n.name, found, strings.TrimSpace(line)))
			}
		}
	}
	return wrong
}
