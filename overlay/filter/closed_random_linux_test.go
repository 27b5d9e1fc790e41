package filter_test

import (
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay/filter"
)

// This file builds random input chains, and lets the kernel say whether a pod's ports are as open as a process's.

// A phrase is a part of a rule, for iptables and for nft(8). The words of [spell] stand for addresses.
type phrase struct{ iptables, nft string }

func (p phrase) and(o phrase) phrase {
	return phrase{p.iptables + " " + o.iptables, p.nft + " " + o.nft}
}

// spell fills in the addresses of a family.
func spell(text string, family int) string {
	pick := func(four, six string) string { return []string{four, six}[family] }
	return strings.NewReplacer(
		"OUTSIDE", pick(outside4, outside6), "BEYOND", pick(beyond4, beyond6), "LISTED", pick(listed4, listed6),
		"FAR", pick("198.51.100.0/24", "2001:db8:1::/48"), "PRIVATE", pick("172.16.0.0/12", "fd16::/16"),
		"AKIN", pick("23.0.0.0/8", "2600::/12"), "LOOPBACK", pick("127.0.0.0/8", "::1"),
		"SELF", pick("192.0.2.1", "2001:db8::1"), "FLOATING", pick(floating4, floating6),
		"POOL", pick("192.0.2.64/26", "2001:db8::70/124"),
		"IP", pick("ip", "ip6"), "FAMILY", pick("4", "6"), "ICMP", pick("icmp", "ipv6-icmp"),
	).Replace(text)
}

const (
	listed4, listed6     = "198.51.100.20", "2001:db8:1::20" // This client joins the lists that we cannot read.
	floating4, floating6 = "192.0.2.77", "2001:db8::77"      // The node gets these while its agent is down.
	unnamed4, unnamed6   = "192.0.2.33", "2001:db8::33"      // It gets these too, and no rule names them.
)

var (
	triedPorts = []uint16{22, 80, 443, 6000, 6007}

	somePorts = []phrase{
		{"-p tcp --dport 22", "tcp dport 22"},
		{"-p tcp --dport 443", "tcp dport 443"},
		{"-p udp --dport 443", "udp dport 443"},
		{"-p tcp -m multiport --dports 80,443", "tcp dport { 80, 443 }"},
		{"-p udp -m multiport --dports 22,6000:6006", "udp dport { 22, 6000-6006 }"},
		{"-p tcp --dport 6000:6007", "tcp dport 6000-6007"},
		{"-p tcp --syn --dport 80", "tcp dport 80 tcp flags & (fin|syn|rst|ack) == syn"},
	}
	fewClients = []phrase{
		{"-s OUTSIDE", "IP saddr OUTSIDE"},
		{"-s BEYOND", "IP saddr BEYOND"},
		{"-s FAR", "IP saddr FAR"},
		{"-s PRIVATE", "IP saddr PRIVATE"},
		{"-s AKIN", "IP saddr AKIN"}, // It has the address that stands for the internet.
		{"-s OUTSIDE,BEYOND", "IP saddr { OUTSIDE, BEYOND }"},
		{"-s FAR,PRIVATE", "IP saddr { FAR, PRIVATE }"},
		{"-m set --match-set listFAMILY src", "IP saddr @listFAMILY"},
		{"-m recent --name trap --rcheck --seconds 600", "IP saddr @trapFAMILY"},
	}
	conditions = []phrase{
		{"! -s FAR", "IP saddr != FAR"},
		{"-m set ! --match-set listFAMILY src", "IP saddr != @listFAMILY"},
		{"-m recent --name trap ! --rcheck", "IP saddr != @trapFAMILY"},
		{"-m recent --name seen --set", "update @seenFAMILY { IP saddr }"},
		{"-m limit --limit 9000/s --limit-burst 9000", "limit rate 9000/second burst 9000 packets"},
		{
			"-m hashlimit --hashlimit-upto 9000/s --hashlimit-burst 9000 --hashlimit-mode srcip --hashlimit-name upto",
			"update @uptoFAMILY { IP saddr limit rate 9000/second burst 9000 packets }",
		},
		{
			"-m hashlimit --hashlimit-above 9000/s --hashlimit-burst 9000 --hashlimit-mode srcip --hashlimit-name above",
			"update @aboveFAMILY { IP saddr }",
		},
		{"-m connlimit --connlimit-above 60000", "ct count over 60000"},
		{"-m connlimit --connlimit-upto 60000", "add @countFAMILY { IP saddr ct count 60000 }"},
		{"-m conntrack --ctstate NEW", "ct state new counter name fresh"},
		{"-m conntrack --ctstate INVALID", "limit name flood"},
		{"-i eth0", "iifname eth0"},
		{"! -i eth0", "iifname != eth0"},
		{"-d SELF", "IP daddr SELF"},
		{"-d FLOATING", "IP daddr FLOATING"},
		{"! -d POOL", "IP daddr != POOL"},
	}
	hardening = []phrase{
		{"-p tcp -m tcpmss ! --mss 536:65535", "tcp option maxseg size 1-535"},
		{"-p tcp --dport 80 -m tcpmss --mss 536:65535", "tcp dport 80 tcp option maxseg exists"},
		{"-p tcp ! --syn -m conntrack --ctstate NEW", "tcp flags & (fin|syn|rst|ack) != syn ct state new"},
		{"-p tcp --tcp-flags ALL NONE", "tcp flags & (fin|syn|rst|psh|ack|urg) == 0"},
		{"! -i lo -d LOOPBACK", "iifname != lo IP daddr LOOPBACK"},
		{"-p tcp -m connlimit --connlimit-above 60000", "limit rate over 9000/second burst 9000 packets"},
	}
	refusals = []phrase{{"-j DROP", "drop"}, {"-j REJECT", "reject"}, {"-j logdrop", "jump logdrop"}}
)

// randomRule returns a rule that cannot open all ports to everybody, so that the host stays closed.
func randomRule(random *rand.Rand, calls []string) phrase {
	one := func(all []phrase) phrase { return all[random.IntN(len(all))] }
	maybe := func(all []phrase) phrase { return one(append(make([]phrase, len(all)), all...)) }
	accept := phrase{"-j ACCEPT", "accept"}

	switch kind := random.IntN(12); {
	case kind < 4:
		return one(somePorts).and(maybe(conditions)).and(accept)
	case kind < 5:
		return maybe(somePorts).and(one(fewClients)).and(accept)
	case kind < 7:
		return maybe(somePorts).and(one(fewClients)).and(one(refusals))
	case kind < 9:
		return one(somePorts).and(one(conditions)).and(one(refusals))
	case kind < 10:
		return one(hardening).and(one(refusals))
	case len(calls) == 0:
		return one(fewClients).and(phrase{"-j RETURN", "return"})
	}

	chain := calls[random.IntN(len(calls))]
	if random.IntN(4) == 0 {
		return one(fewClients).and(phrase{"-g " + chain, "goto " + chain})
	}
	return maybe(somePorts).and(phrase{"-j " + chain, "jump " + chain})
}

// A randomFirewall has rules for the chains INPUT, user and jail.
type randomFirewall map[string][]phrase

func newRandomFirewall(random *rand.Rand) randomFirewall {
	f := randomFirewall{
		"logdrop": {{"-m limit --limit 3/min -j LOG", "limit rate 3/minute log"}, refusals[0]},
		"INPUT": {
			{"-p ICMP -j ACCEPT", "meta l4proto ICMP accept"},
			{"-p udp --dport 139 -m recent --name trap --set -j DROP", "udp dport 139 add @trapFAMILY { IP saddr } drop"},
		},
	}

	chains := []string{"INPUT", "user", "jail"}
	for i, chain := range chains {
		for range 3 + random.IntN(8) {
			f[chain] = append(f[chain], randomRule(random, chains[i+1:]))
		}
	}
	return f
}

// load replaces the input chains, and leaves our rules in the forward chain as they are.
func (f randomFirewall) load(h *rig.Host, tool string) {
	if tool == "nft" {
		f.loadNatively(h)
		return
	}

	for family, name := range []string{"iptables", "ip6tables"} {
		text := "*filter\n:INPUT DROP\n:user -\n:jail -\n:logdrop -\n-F INPUT\n"
		for chain, rules := range f {
			for _, r := range rules {
				text += "-A " + chain + " " + r.iptables + "\n"
			}
		}
		h.Exec(spell(text, family)+"COMMIT\n", name+strings.TrimPrefix(tool, "iptables")+"-restore", "--noflush")
	}
}

func (f randomFirewall) loadNatively(h *rig.Host) {
	var text string
	for chain, rules := range f {
		text += "flush chain inet host " + chain + "\n"
		for _, r := range rules {
			for family := range 2 {
				text += spell("add rule inet host "+chain+" meta nfproto ipvFAMILY "+r.nft+"\n", family)
			}
		}
	}
	h.Exec(text, "nft", "-f", "-")
}

// prepareFirewall creates what the random rules refer to, and closes the forward chains.
func (n *node) prepareFirewall(tool string) {
	if tool != "nft" {
		n.ns.Run("ipset create list4 hash:net; ipset create list6 hash:net family inet6")
		n.both("", "-P FORWARD DROP")
		return
	}

	text := `table inet host {
		counter fresh {}
		limit flood { rate over 9000/second burst 9000 packets; }
		chain INPUT { type filter hook input priority 0; policy drop; }
		chain forward { type filter hook forward priority 0; policy drop; }
		chain user {}
		chain jail {}
		chain logdrop {}`
	for family := range 2 {
		text += spell(`
			set listFAMILY { type ipvFAMILY_addr; flags timeout; }
			set trapFAMILY { type ipvFAMILY_addr; flags dynamic; }
			set seenFAMILY { type ipvFAMILY_addr; flags dynamic; }
			set uptoFAMILY { type ipvFAMILY_addr; flags dynamic; }
			set countFAMILY { type ipvFAMILY_addr; flags dynamic; }
			set aboveFAMILY { type ipvFAMILY_addr; flags dynamic; limit rate over 9000/second burst 9000 packets; }`, family)
	}
	n.ns.Exec(text+"\n}", "nft", "-f", "-")
}

// A receiver is chosen by the last two bits of a packet's source port, so that all can have the same port.
type receiver int

const (
	process receiver = iota
	nodePort
	hostPort
)

// receivers comes before the table of host ports. A translation to the same address keeps a packet from those.
const receivers = `table inet receivers { chain pre {
	type nat hook prerouting priority dstnat - 10
	th dport 4789 return
	th sport & 3 == 0 meta nfproto ipv4 dnat ip to ip daddr
	th sport & 3 == 0 meta nfproto ipv6 dnat ip6 to ip6 daddr
	th sport & 3 == 1 meta nfproto ipv4 dnat ip to 10.244.1.2
	th sport & 3 == 1 meta nfproto ipv6 dnat ip6 to fd00:1::2
}; }`

// portRecorder records the source ports of the packets that pass all other input chains.
const portRecorder = `table inet arrived {
	set ports { type inet_service; flags dynamic; }
	chain input { type filter hook input priority 1000; meta l4proto { tcp, udp } add @ports { th sport }; }
}`

// reached returns the connections on some ways that arrive at a receiver.
func (s *guardedSite) reached(ways []way, r receiver) (all []string) {
	names := map[int]string{}
	for _, w := range ways {
		for _, port := range triedPorts {
			for protocol, kind := range map[string]int{"tcp": unix.SOCK_STREAM, "udp": unix.SOCK_DGRAM} {
				// The ports go round, so that an older conntrack entry seldom matches, and never twice in a row.
				s.port = 10000 + (s.port+4-10000)%20004&^3 + int(r)
				names[s.port] = fmt.Sprintf("%s to %s at %d/%s", w.source, w.at, port, protocol)
				s.knockFrom(w.from, w.source, s.port, w.at, kind, int(port))
			}
		}
	}

	at := s.a.pod
	if r == process {
		at = s.a.ns
	}
	listed := at.Run("nft list set inet arrived ports; nft flush set inet arrived ports")
	for _, number := range regexp.MustCompile(`\d{5}`).FindAllString(listed, -1) {
		if port, _ := strconv.Atoi(number); names[port] != "" {
			all = append(all, names[port])
		}
	}
	slices.Sort(all)
	return all
}

// requireReachedAsByProcess waits until a receiver gets the same connections as a process, and returns them.
func (s *guardedSite) requireReachedAsByProcess(ways []way, r receiver) (ofPod []string) {
	s.t.Helper()
	rig.Retry(s.t, "the same verdicts", func() error {
		ofPod = s.reached(ways, r)
		return compareReached(s.reached(ways, process), ofPod)
	})
	return ofPod
}

func compareReached(want, got []string) error {
	if slices.Equal(want, got) {
		return nil
	}

	only := func(a, b []string) []string {
		return slices.DeleteFunc(slices.Clone(a), func(c string) bool { return slices.Contains(b, c) })
	}
	return fmt.Errorf("the pod lacks %q, and must not get %q", only(want, got), only(got, want))
}

func (s *guardedSite) waysTo(four, six string) []way {
	return []way{
		{s.outside, outside4, four}, {s.outside, beyond4, four}, {s.outside, listed4, four}, {s.private, private4, four},
		{s.outside, outside6, six}, {s.outside, beyond6, six}, {s.outside, listed6, six}, {s.private, private6, six},
	}
}

func newComparingSite(t *testing.T) *guardedSite {
	s := newGuardedSite(t, filter.Config{})
	s.outside.IP("address add "+listed4+"/32 dev lo", "address add "+listed6+"/128 dev lo nodad")
	s.a.ns.Exec(receivers, "nft", "-f", "-")
	s.a.ns.Exec(portRecorder, "nft", "-f", "-")
	s.a.pod.Exec(portRecorder, "nft", "-f", "-")
	s.a.mapPort(triedPorts...)
	return s
}

// restart makes node a read its firewall at once.
func (s *guardedSite) restart() {
	s.a.stop()
	s.a.start(filter.Config{})
	s.setNodes(s.a, s.b)
}

func TestRandomFirewallsTreatPodsAsProcesses(t *testing.T) {
	t.Parallel()
	for i, tool := range []string{"iptables", "iptables-legacy", "nft"} {
		t.Run(tool, func(t *testing.T) {
			t.Parallel()
			if tool != "nft" {
				testenv.Tool(t, "ipset")
				testenv.LegacyIPTables(t)
			}

			s := newComparingSite(t)
			s.a.prepareFirewall(tool)
			var open int
			for seed := range testenv.Scale(t, 6) {
				f := newRandomFirewall(rand.New(rand.NewPCG(uint64(seed), uint64(i))))
				t.Logf("seed %d: %q", seed, f)
				open += s.compareWith(f, tool)
			}

			if open == 0 {
				t.Fatal("no connection has arrived")
			}
			s.requireListsDoNotApply(tool)
		})
	}
}

// compareWith loads a firewall, and compares the receivers after the agent has stopped and the host has saved and
// restored its rules. It returns the number of connections that arrive.
func (s *guardedSite) compareWith(f randomFirewall, tool string) int {
	f.load(s.a.ns, tool)
	s.restart()
	if faults := s.a.forwardFaults(); len(faults) > 0 {
		s.t.Fatalf("a rule was not decoded: %q", faults)
	}

	s.a.stop()
	save := "iptables-save | iptables-restore && ip6tables-save | ip6tables-restore"
	if tool == "nft" {
		save = "{ echo delete table inet host; nft list table inet host; } | nft -f -"
	}
	s.a.ns.Exec(save, "sh")
	s.requireReachedAsByProcess(s.waysTo("192.0.2.1", "2001:db8::1"), nodePort)

	ways := s.waysTo("192.0.2.1", "2001:db8::1")
	for _, pair := range [][2]string{{floating4, floating6}, {unnamed4, unnamed6}} {
		s.a.ns.IP("address add "+pair[0]+"/32 dev eth0", "address add "+pair[1]+"/128 dev eth0 nodad preferred_lft 0")
		defer s.a.ns.IP("address del "+pair[0]+"/32 dev eth0", "address del "+pair[1]+"/128 dev eth0")
		ways = append(ways, s.waysTo(pair[0], pair[1])...)
	}
	return len(s.requireReachedAsByProcess(ways, hostPort))
}

// requireListsDoNotApply puts a client into the lists that we cannot read. Pods go on to treat it as an ordinary one,
// so a list of bans closes nothing, and an allow list opens nothing.
func (s *guardedSite) requireListsDoNotApply(tool string) {
	inSet, inTrap := fewClients[len(fewClients)-2], fewClients[len(fewClients)-1]
	notInSet, notInTrap, accept := conditions[1], conditions[2], phrase{"-j ACCEPT", "accept"}
	port := func(protocol string, number int) phrase {
		return phrase{fmt.Sprint("-p ", protocol, " --dport ", number), fmt.Sprint(protocol, " dport ", number)}
	}

	f := newRandomFirewall(rand.New(rand.NewPCG(0, 0)))
	f["INPUT"] = append(f["INPUT"][:2],
		port("tcp", 22).and(inSet).and(refusals[0]), port("udp", 22).and(inTrap).and(refusals[0]),
		port("tcp", 80).and(notInSet).and(refusals[0]), port("udp", 80).and(notInTrap).and(refusals[0]),
		port("tcp", 443).and(inSet).and(accept), port("udp", 443).and(inTrap).and(accept),
		port("tcp", 22).and(accept), port("udp", 22).and(accept), port("tcp", 80).and(accept), port("udp", 80).and(accept))
	f.load(s.a.ns, tool)
	s.restart()

	ways := []way{{s.outside, listed4, "192.0.2.1"}, {s.outside, listed6, "2001:db8::1"}}
	at := func(ports ...string) (all []string) {
		for _, w := range ways {
			for _, port := range ports {
				all = append(all, w.source+" to "+w.at+" at "+port)
			}
		}
		return all
	}

	for family, w := range ways {
		join := "ipset add listFAMILY LISTED"
		if tool == "nft" {
			join = "nft add element inet host listFAMILY { LISTED }"
		}
		s.a.ns.Run(spell(join, family))
		s.knockFrom(w.from, w.source, 9996, w.at, unix.SOCK_DGRAM, 139)
	}
	s.restart()

	for r, want := range map[receiver][]string{
		process:  at("443/tcp", "443/udp", "80/tcp", "80/udp"),
		nodePort: at("22/tcp", "22/udp"),
		hostPort: at("22/tcp", "22/udp"),
	} {
		rig.Retry(s.t, "the verdicts for a listed client", func() error { return compareReached(want, s.reached(ways, r)) })
	}
}
