package history

import (
	"maps"
	"net/netip"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/reconcile"
)

// This file judges the agents' logs. They have each finding that the status has had, however briefly.

// A fault is a kind of step that may cause warnings on a node.
type fault string

const (
	apiOutage     fault = "API outage"
	badDisk       fault = "bad disk"
	damagedKernel fault = "damaged kernel"
	newAddress    fault = "new address"
	changedNodes  fault = "changed Nodes"
	stoppedAgent  fault = "stopped agent"
	troubledPod   fault = "troubled pod"
	troubledPeer  fault = "troubled peer"
)

// explanations has the warnings that each fault may cause.
var explanations = map[fault]*regexp.Regexp{
	apiOutage: anyOf("cannot be watched", "cannot watch", "127.0.0.1", "has not received",
		codes.PolicySourceError, codes.StrandedPods),
	badDisk:       anyOf("no space left on device", "read-only file system"),
	damagedKernel: anyOf("cannot apply", "cannot delete", "cannot read", "more failures", codes.TargetFailing),
	newAddress: anyOf("no interface on this host has this address", codes.NodeAddressMissing,
		"the datapath has different settings"), // than the stored topology, after a bad disk or a kill
	changedNodes: anyOf("node has a problem", "deletes held back",
		codes.NodeProblem, codes.UnknownTunnelSource, codes.DeletesHeld),
	stoppedAgent: anyOf("request failed", "deadline exceeded", "rules were lost",
		codes.TunnelDown), // wireguard-go ends with the agent
	troubledPod:  anyOf("request failed", "wait for lock"), // a stalled plugin may hold the node's lock
	troubledPeer: anyOf("node is unreachable", codes.WireGuardNoHandshake),
}

// harmless has the warnings that need no fault.
var harmless = anyOf(
	"the socket is on a tmpfs",    // see bootScript
	"repeated lines were omitted", // the first of them have been judged
	"has not returned in time",    // plugins wait only a second for the agent, which a busy machine may exceed
)

func anyOf(texts ...string) *regexp.Regexp {
	for i, text := range texts {
		texts[i] = regexp.QuoteMeta(text)
	}
	return regexp.MustCompile(strings.Join(texts, "|"))
}

// recordFaults notes the faults that a step is about to inject.
func (h *history) recordFaults(s step) {
	var own, others []fault
	switch s.Do {
	case "api":
		own = []fault{apiOutage}
	case "disk":
		own = []fault{badDisk}
	case "agent", "release", "reboot":
		own, others = []fault{stoppedAgent}, []fault{troubledPeer}
	case "damage":
		own, others = []fault{damagedKernel}, []fault{troubledPeer}
	case "join":
		others = []fault{changedNodes, troubledPeer}
	case "leave", "rejoin", "readdress":
		own, others = []fault{changedNodes, newAddress, stoppedAgent}, []fault{changedNodes, troubledPeer}
	}

	if s.How == withoutAPI {
		own = append(own, apiOutage)
	}
	if s.Hit != nil || s.Do == "stop" || s.Do == "start" { // a start deletes any Pod of the same name
		own, others = []fault{troubledPod}, []fault{troubledPod}
	}

	for _, n := range h.nodes {
		faults := others
		if n.name == s.Node {
			faults = own
		}
		for _, f := range faults {
			n.faults[f] = true
		}
	}
}

// judgeWarnings fails the test if the node's agents have logged a warning or an error since the last call that nothing
// explains.
func (n *node) judgeWarnings() {
	m := n.machine.Load()
	log, err := os.ReadFile(m.LogFile)
	require.NoError(n.h.t, err)

	for line := range strings.Lines(string(log[m.logJudged:])) {
		if !strings.HasSuffix(line, "\n") { // the agent is still writing it
			return
		}
		m.logJudged += len(line)

		isWarning := strings.Contains(line, " level=WARN ") || strings.Contains(line, " level=ERROR ")
		if isWarning && !n.explains(line) {
			n.h.fail("unexplained: %s has had the faults %q, but logs: %s", n.name, slices.Sorted(maps.Keys(n.faults)), line)
		}
	}
}

// explains reports whether a warning follows from the test's setup, or from a fault since the node last healed.
func (n *node) explains(line string) bool {
	n.h.mu.Lock()
	defer n.h.mu.Unlock()

	switch {
	case harmless.MatchString(line):
		return true
	case strings.Contains(line, codes.SpoofedPackets):
		return n.h.namesGreedyPod(line)
	case strings.Contains(line, codes.ClaimRefused):
		return n.h.namesGreedyPod(line) || n.mayHave(refusesOwnClaims)
	case strings.Contains(line, reconcile.ErrContested.Error()): // no step fights with the agent
		return n.mayHave(callsWorkAFight)
	case strings.Contains(line, "reported a conflict (patch pods"):
		return n.mayHave(warnsOfReplacedPod)
	case strings.Contains(line, codes.UntranslatedClient) && n.namesStrandedPod(line):
		return true
	}

	for f := range n.faults {
		if explanations[f].MatchString(line) {
			return true
		}
	}
	return false
}

// namesStrandedPod reports whether a text has the IP of a pod from the node's former Pod CIDRs, which the node takes
// for a routed client. It needs history.mu.
func (n *node) namesStrandedPod(text string) bool {
	words := strings.FieldsFunc(text, func(r rune) bool { return strings.ContainsRune(" ,;", r) })
	return slices.ContainsFunc(n.h.sandboxes, func(s *sandbox) bool {
		named := func(ip netip.Addr) bool { return slices.Contains(words, ip.String()) }
		return s.stranded && s.node() == n && slices.ContainsFunc(s.ips, named)
	})
}
