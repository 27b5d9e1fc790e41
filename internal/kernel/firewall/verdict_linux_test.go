package firewall_test

import (
	"fmt"
	"net/netip"
	"os/exec"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/kernel/firewall"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// load returns a namespace with the rules that a tool reads from its input.
func load(t testing.TB, tool, rules string) *netns.NS {
	t.Helper()
	testenv.NetAdmin(t)

	ns, err := netns.New()
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, ns.Close()) })
	feed(t, ns, tool, rules)
	return ns
}

func feed(t testing.TB, ns *netns.NS, tool, rules string) {
	t.Helper()
	words := strings.Fields(tool)
	command := exec.Command(testenv.Tool(t, words[0]), words[1:]...)
	command.Stdin = strings.NewReader(rules + "\n")
	var out []byte
	require.NoError(t, ns.Do(func() (err error) {
		out, err = command.CombinedOutput()
		return err
	}), "%s", &out)
}

func evaluate(t *testing.T, ns *netns.NS, f *firewall.Firewall,
	cache *firewall.Cache, packets ...firewall.Packet,
) (results []firewall.Result) {
	t.Helper()
	require.NoError(t, ns.Do(func() (err error) {
		results, err = f.Evaluate(cache, packets)
		return err
	}))
	return results
}

// summary returns the names of the usual packets of a node that are dropped, and the reasons to track its tunnel.
func summary(t *testing.T, ns *netns.NS) string {
	t.Helper()
	addr := netip.MustParseAddr
	peers := []netip.Addr{addr("192.0.2.2"), addr("192.0.2.3"), addr("192.0.2.200")}
	in := firewall.Packet{
		Path: firewall.Input, In: "eth0", Peers: peers, Dst: addr("192.0.2.1"), UDP: true, SrcPort: 40000, DstPort: 4789,
	}
	out := firewall.Packet{
		Path: firewall.Output, Out: "eth0", Src: addr("192.0.2.1"), Peers: peers, UDP: true, SrcPort: 40000,
		DstPort: 4789, FollowNAT: true,
	}
	untracked := in
	untracked.Untracked = true
	egress := firewall.Packet{In: "cni0", Out: "eth0", Src: addr("10.1.0.2"), Dst: addr("198.51.100.1"), SNAT: true}
	results := evaluate(t, ns, new(firewall.Firewall), new(firewall.Cache), in, out, egress, egress.Answer(),
		firewall.Packet{
			In: "cni0", Out: "tunnel", Src: addr("10.1.0.2"), Dst: addr("10.2.0.2"), SrcPort: 40000, DstPort: 40001,
		},
		firewall.Packet{In: "eth0", Out: "cni0", Src: addr("198.51.100.1"), Dst: addr("10.1.0.2"), DNAT: true}, untracked)
	var words []string
	for i, name := range []string{"in", "out", "egress", "answer", "pods", "port"} {
		if len(results[i].Blocks) > 0 {
			words = append(words, name)
		}
	}
	for _, reason := range []struct {
		name  string
		holds bool
	}{{"stateful", results[0].Safer(results[6])}, {"dnat", results[1].DNAT != ""}, {"snat", results[1].SNAT != ""}} {
		if reason.holds {
			words = append(words, reason.name)
		}
	}
	return strings.Join(words, " ")
}

// ufw has the structure and the kinds of rules of ufw's defaults.
const ufw = `*filter
:INPUT DROP
:FORWARD DROP
:before-input -
:before-forward -
:not-local -
:user-input -
:user-forward -
:after-input -
:skip -
-A INPUT -j before-input
-A INPUT -j after-input
-A INPUT -m limit --limit 3/min -j LOG
-A FORWARD -j before-forward
-A OUTPUT -p udp -m conntrack --ctstate NEW -j ACCEPT
-A before-input -i lo -j ACCEPT
-A before-input -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A before-input -m conntrack --ctstate INVALID -j DROP
-A before-input -p icmp --icmp-type 3 -j ACCEPT
-A before-input -p udp --sport 67 --dport 68 -j ACCEPT
-A before-input -j not-local
-A before-input -d 224.0.0.251 -p udp --dport 5353 -j ACCEPT
-A before-input -j user-input
-A before-forward -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A before-forward -p icmp --icmp-type 8 -j ACCEPT
-A before-forward -j user-forward
-A not-local -m addrtype --dst-type LOCAL -j RETURN
-A not-local -m addrtype --dst-type MULTICAST -j RETURN
-A not-local -j DROP
-A after-input -m addrtype --dst-type BROADCAST -j skip
-A skip -j DROP
-A user-input -p udp -m multiport --dports 53,60000:61000 -j ACCEPT
`

// proxy has the kinds of rules that kube-proxy and Docker have in the table nat.
const proxy = `*nat
:SERVICES -
:SERVICE -
:POST -
:DOCKER -
-A OUTPUT -j SERVICES
-A OUTPUT ! -d 127.0.0.0/8 -m addrtype --dst-type LOCAL -j DOCKER
-A POSTROUTING -j POST
-A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE
-A SERVICES -d 10.96.0.10 -p udp --dport 53 -j SERVICE
-A SERVICES -m addrtype --dst-type LOCAL -j SERVICE
-A SERVICE -j MARK --or-mark 0x4000
-A SERVICE -p udp -j DNAT --to 10.1.0.9:53
-A DOCKER -p udp -j DNAT --to 172.17.0.2
-A POST -m mark ! --mark 0x4000/0x4000 -j RETURN
-A POST -j MASQUERADE
`

func TestJudgeIptables(t *testing.T) {
	testenv.LegacyIPTables(t)
	const open = "-A user-input -p udp --dport 4789 -j ACCEPT\n"
	for _, test := range []struct{ rules, want string }{
		{ufw, "in egress pods port"},
		{ufw + open + "-A user-forward -i cni0 -j ACCEPT\n-A user-forward -m conntrack --ctstate DNAT -j ACCEPT", ""},
		{ufw + open + "-A user-forward -s 10.1.0.0/16 -p tcp --dport 443 -j ACCEPT", "pods port"},
		{ufw + "-A user-input -p udp -m multiport --dports 22,4000:5000 -j ACCEPT", "egress pods port"},
		{ufw + "-A user-input -s 192.0.2.0/25 -j ACCEPT", "in egress pods port"},
		{
			ufw + "-A user-input -s 192.0.2.0/25 -j ACCEPT\n" +
				"-A user-input -m iprange --src-range 192.0.2.199-192.0.2.201 -j ACCEPT",
			"egress pods port",
		},
		{
			ufw + "-A user-input -s 192.0.2.0/25 -j ACCEPT\n-A user-input -s 192.0.2.200 -m state --state NEW -j ACCEPT",
			"egress pods port stateful",
		},
		{
			ufw + "-A user-input -m recent --rcheck -j ACCEPT\n-A user-input -m limit -m state --state NEW -j ACCEPT",
			"egress pods port stateful",
		},
		{"*filter\n:FORWARD DROP\n-A FORWARD -s 10.1.0.0/16 -j ACCEPT", "answer port"},
		{"*filter\n:FORWARD DROP\n-A FORWARD -j RETURN\n-A FORWARD -j ACCEPT", "egress answer pods port"},
		{
			"*filter\n-A FORWARD -p tcp ! --syn -m state --state NEW -j DROP\n-A FORWARD -f -j DROP\n" +
				"-A INPUT -p udp ! --dport 4789 -j DROP", "",
		},
		{
			"*filter\n-A FORWARD -m mark ! --mark 1 -j DROP\nCOMMIT\n*mangle\n-A PREROUTING -i cni0 -j MARK --set-mark 1",
			"answer port",
		},
		{proxy, ""},
		{proxy + "-A OUTPUT -d 192.0.2.4 -j DNAT --to 192.0.2.5", ""},
		{proxy + "-A OUTPUT -d 192.0.2.200 -j DNAT --to 192.0.2.5", "dnat"},
		{proxy + "-A POSTROUTING -o eth0 -j SNAT --to 192.0.2.5", "snat"},
	} {
		for _, tool := range []string{"iptables-nft-restore", "iptables-legacy-restore"} {
			rules := strings.TrimSpace(test.rules) + "\nCOMMIT"
			require.Equal(t, test.want, summary(t, load(t, tool, rules)), "%s\n%s", tool, rules)
		}
	}
}

// firewalld has the structure and the kinds of rules of firewalld's defaults.
const firewalld = `table inet firewalld {
	chain filter_PREROUTING { type filter hook prerouting priority 10;
		meta nfproto ipv6 fib saddr . mark . iif oif missing drop; }
	chain allow { tcp dport 22 ct state { new, untracked } accept; }
	chain public { jump allow; meta l4proto { icmp, ipv6-icmp } accept; reject with icmpx admin-prohibited; }
	chain forward_public { reject with icmpx admin-prohibited; }
	chain trusted { accept; }
	chain zones { iifname "docker0" goto trusted; }
	chain filter_INPUT {
		type filter hook input priority 10
		ct state { established, related } accept; ct status dnat accept; iif "lo" accept; ct state invalid drop
		iifname "eth0" goto public
	}
	chain filter_FORWARD {
		type filter hook forward priority 10
		ct state vmap { established : accept, related : accept, invalid : drop }; ct status dnat accept
		ip6 daddr { ::/96, 2002::/24 } reject; jump zones; goto forward_public
	}
}
`

func TestJudgeNftables(t *testing.T) {
	testenv.NetAdmin(t)
	const allow, zones = "add rule inet firewalld allow ", "add rule inet firewalld zones "
	const output = "table ip t { chain c { type nat hook output priority -100; %s; }; }"
	for _, test := range []struct{ rules, want string }{
		{firewalld, "in egress pods"},
		{
			firewalld + allow + "udp dport 4789 ct state { new, untracked } accept\n" + zones + `iifname "cni*" goto trusted`,
			"",
		},
		{firewalld + allow + "udp dport 4000-5000 ct state new accept", "egress pods stateful"},
		{firewalld + allow + "udp dport != 4000-5000 accept", "in egress pods"},
		{firewalld + allow + "ip saddr { 192.0.2.0/30, 192.0.2.200 } accept", "egress pods"},
		{firewalld + allow + "ip saddr { 192.0.2.0/30, 192.0.2.100-192.0.2.199 } accept", "in egress pods"},
		{firewalld + allow + "ip saddr . udp dport { 192.0.2.0/24 . 4789 } accept", "egress pods"},
		{firewalld + zones + `oifname vmap { "tunnel" : goto trusted, "eth0" : drop }`, "in egress"},
		{firewalld + "add table inet firewalld { flags dormant; }\nadd table ip other", ""},
		{fmt.Sprintf(output, "dnat to ip daddr map { 192.0.2.3 : 203.0.113.3 }"), "dnat"},
		{fmt.Sprintf(output, "dnat to ip daddr map { 192.0.2.4 : 203.0.113.3 }"), ""},
		{fmt.Sprintf(output, "fib daddr type local redirect"), ""},
	} {
		rules, later, _ := strings.Cut(test.rules, "add table")
		ns := load(t, "nft -f -", rules)
		if later != "" { // the kernel refuses new hooks in a dormant table
			feed(t, ns, "nft -f -", "add table"+later)
		}
		require.Equal(t, test.want, summary(t, ns), strings.TrimPrefix(test.rules, firewalld))
	}
}

// Linux has such elements since 5.13.
func TestJudgeCatchAll(t *testing.T) {
	testenv.NetAdmin(t)
	testenv.Since(t, 5, 13, "a catch-all element")
	rules := firewalld + `add rule inet firewalld zones oifname vmap { "eth0" : drop, * : accept }`
	require.Equal(t, "in egress", summary(t, load(t, "nft -f -", rules)))
}

func TestJudgeDoesNotGrowWithOtherObjects(t *testing.T) {
	testenv.RealRoot(t) // in a user namespace, net.core.wmem_max limits the transaction
	const count = 10_000
	var rules strings.Builder
	rules.WriteString("table ip t { set block { type ipv4_addr; }; chain c { type filter hook forward priority 0; " +
		"ip saddr @block drop; }; }\n")
	for i := range count {
		fmt.Fprintf(&rules, "add chain ip t c%d\nadd element ip t block { 10.1.%d.%d }\n", i, i>>8, i&255)
	}
	ns, f, cache := load(t, "nft -f -", rules.String()), new(firewall.Firewall), new(firewall.Cache)
	packet := packets()["iptables"]
	allocated := func(blocks int) uint64 {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		require.Len(t, evaluate(t, ns, f, cache, packet)[0].Blocks, blocks)
		runtime.ReadMemStats(&after)
		return after.TotalAlloc - before.TotalAlloc
	}
	// The race detector empties a sync.Pool at random, which adds receive buffers of 64 KiB to some runs.
	first := allocated(1)
	for range 9 {
		f, cache = new(firewall.Firewall), new(firewall.Cache)
		first = min(first, allocated(1))
	}
	require.Less(t, cache.Rest, time.Second, "the set is not read")
	require.Less(t, first, uint64(count*32), "the chains are not kept")
	listed, unchanged := f.ListedAt(), allocated(1)
	require.Zero(t, cache.Rest, "nothing is read")
	feed(t, ns, "nft -f -", "add chain ip t more; delete element ip t block { 10.1.0.2 }")
	changed := allocated(0)
	t.Logf("bytes allocated: %d at first, %d without a change, %d after a change", first, unchanged, changed)
	require.Equal(t, listed, f.ListedAt(), "the chains are not listed again")

	feed(t, ns, "nft -f -", "table inet new { chain c { type filter hook forward priority 0; policy drop; }; }")
	allocated(1)
	require.NotEqual(t, listed, f.ListedAt())
}
