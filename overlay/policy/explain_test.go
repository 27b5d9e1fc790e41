package policy

import (
	"net/netip"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func podEnd(name string) End { return End{Namespace: "x", Name: name} }

func addressEnd(text string) End { return End{Address: netip.MustParseAddr(text)} }

func blockPeer(prefix string, except ...string) Peer {
	b := &Block{Prefix: netip.MustParsePrefix(prefix)}
	for _, text := range except {
		b.Except = append(b.Except, netip.MustParsePrefix(text))
	}
	return Peer{Block: b}
}

// guardedDB returns a cluster in which pod0 is a local database with rules for ingress, and pod3 a remote web server.
func guardedDB(rules ...Rule) Cluster {
	db := podAt(0, "db")
	db.Ports = []NamedPort{{"sql", TCP, 5432}, {"dns", UDP, 53}, {"dns", TCP, 53}}
	return Cluster{
		Pods:       []Pod{db, podAt(3, "web")},
		Namespaces: []Namespace{{"x", NewLabels(map[string]string{"app": "shop"})}},
		Policies:   []Policy{{Namespace: "x", Name: "db", Pods: app("db"), Ingress: &Isolation{rules}}},
	}
}

func webToDB(port string) Question {
	return Question{From: podEnd("pod3"), To: podEnd("pod0"), Port: port, Family: 4}
}

func explained(t *testing.T, c Cluster, q Question) Explanation {
	t.Helper()
	e, err := Explain(c, q)
	require.NoError(t, err)
	return e
}

func TestADenialNamesTheNearestRule(t *testing.T) {
	web, sql, bank := []Peer{{Pods: app("web")}}, []Port{{Protocol: TCP, Number: 5432}}, app("bank")
	far := Rule{[]Peer{blockPeer("192.0.2.0/24")}, []Port{{Protocol: UDP, Number: 1}}}
	many := Rule{Peers: web}
	for port := range uint16(5001) {
		many.Ports = append(many.Ports, Port{Protocol: TCP, Number: 5432 + port})
	}
	for name, c := range map[string]struct {
		rule       Rule
		port       string
		kind, text string
	}{
		"port":         {Rule{web, sql}, "22", "port", "the rule has 5432/tcp, not 22/tcp"},
		"range":        {Rule{web, []Port{{Protocol: TCP, Number: 80, End: 90}}}, "91", "port", "80-90/tcp"},
		"named port":   {Rule{web, []Port{{Protocol: TCP, Name: "sql"}}}, "22", "port", "sql/tcp (5432/tcp at the"},
		"missing name": {Rule{web, []Port{{Protocol: TCP, Name: "http"}}}, "80", "port", "not a port at the"},
		"protocol":     {Rule{web, sql}, "5432/sctp", "protocol", "not 5432/sctp"},
		"icmp":         {Rule{web, sql}, "icmp", "protocol", "only a rule without ports"},
		"pod labels":   {Rule{[]Peer{{Pods: bank}}, sql}, "sql", "pod-labels", "needs app=bank; pod x/pod3 has app=web"},
		"missing label": {
			Rule{[]Peer{{Pods: Selector{{"tier", Exists, nil}}}}, sql}, "sql", "pod-labels", "x/pod3 lacks tier",
		},
		"namespace labels": {
			Rule{[]Peer{{Namespaces: &bank}}, sql}, "sql", "namespace-labels", "namespace x has app=shop",
		},
		"except": {
			Rule{[]Peer{blockPeer("10.0.0.0/8", "10.9.0.0/16", "10.0.2.0/24")}, sql}, "sql", "except",
			"10.0.2.0/24, which contains 10.0.2.5",
		},
		"block":   {Rule{[]Peer{blockPeer("10.9.0.0/16")}, sql}, "sql", "address", "not contain 10.0.2.5"},
		"invalid": {Rule{[]Peer{{Block: &Block{}}}, sql}, "sql", "invalid", "the rule is omitted"},
		"budget":  {many, "sql", "budget", "exceeds the limit for allow rules"},
	} {
		t.Run(name, func(t *testing.T) {
			e := explained(t, guardedDB(far, c.rule, far), webToDB(c.port))
			d := e.Connections[0].Ingress
			require.Equal(t, Denied, e.Verdict)
			require.Equal(t, []string{"x/db"}, d.Isolating)
			require.Equal(t, &RuleRef{Policy: "x/db", Index: 1, Action: Accept}, d.Nearest)
			require.Len(t, d.Mismatches, 1)
			assert.Equal(t, c.kind, d.Mismatches[0].Kind)
			assert.Contains(t, d.Mismatches[0].Text, c.text)
		})
	}
}

func TestTheNearestRuleForAServiceHasItsPort(t *testing.T) {
	c := guardedDB()
	c.Policies[0].Egress = &Isolation{[]Rule{
		{[]Peer{blockPeer("0.0.0.0/0", "10.0.0.0/8")}, []Port{{Protocol: TCP, Number: 443}}},
		{[]Peer{{Pods: app("dns")}}, []Port{{Protocol: UDP, Number: 53}}},
	}}
	for port, want := range map[string]int{"443": 0, "53/udp": 1} {
		e := explained(t, c, Question{From: podEnd("pod0"), To: addressEnd("10.96.0.10"), Port: port})
		assert.Equal(t, want, e.Connections[0].Egress.Nearest.Index, port)
	}
}

func TestEachFamilyHasItsVerdict(t *testing.T) {
	q := webToDB("80")
	q.Family = 0
	e := explained(t, guardedDB(Rule{Peers: []Peer{blockPeer("0.0.0.0/0")}}), q)
	require.Len(t, e.Connections, 2)
	assert.Equal(t, []Verdict{Denied, Allowed, Denied},
		[]Verdict{e.Verdict, e.Connections[0].Verdict, e.Connections[1].Verdict})
	assert.Contains(t, e.String(), "denied (IPv4 allowed, IPv6 denied)\n")
	assert.Contains(t, explained(t, guardedDB(Rule{}), q).String(), "(fd00:1::2 on here), 80/tcp\n  the same\n")
}

func TestConnectionsThatTheRulesDoNotSee(t *testing.T) {
	closed := guardedDB(Rule{Peers: []Peer{{}}, Ports: []Port{{Protocol: UDP}}})
	closed.Policies[0].Egress = &Isolation{}
	closed.Nodes = []Node{{Name: "here", Addresses: []netip.Addr{netip.MustParseAddr("192.0.2.1")}}}
	db, own := podEnd("pod0"), addressEnd("192.0.2.1")
	hostPod := func(node string) End { return End{Namespace: "x", Name: "proxy", Node: node, HostNetwork: true} }
	for name, c := range map[string]struct {
		q    Question
		want Verdict
		text string
	}{
		"a pod to itself":      {Question{From: db, To: addressEnd("10.0.1.2")}, Allowed, "always reaches itself"},
		"a node to its pod":    {Question{From: own, To: db}, Allowed, "always reaches its own pods"},
		"a pod to its node":    {Question{From: db, To: own}, Denied, "without any rule for egress"},
		"the same, if skipped": {Question{From: db, To: own, SkipOwnNode: true}, Allowed, "from a pod to its own node"},
		"hostNetwork here":     {Question{From: hostPod("here"), To: db}, Allowed, "a pod with hostNetwork"},
		"hostNetwork there":    {Question{From: hostPod("there"), To: db, Port: "1/udp"}, Denied, "ipBlock"},
		"hostNetwork anywhere": {Question{From: hostPod(""), To: db}, Denied, "if both ends are on one node"},
		"outside":              {Question{From: podEnd("pod3"), To: addressEnd("169.254.169.254")}, Allowed, "not belong"},
	} {
		if c.q.Port == "" {
			c.q.Port = "80"
		}
		e := explained(t, closed, c.q)
		assert.Equal(t, c.want, e.Verdict, name)
		assert.Contains(t, e.String(), c.text, name)
	}
}

func TestAPodWithoutAnAddressMayHaveAny(t *testing.T) {
	for name, c := range map[string]struct {
		peers []Peer
		want  Verdict
	}{
		"a selector":          {[]Peer{blockPeer("10.244.7.0/24"), {Pods: app("web")}}, Allowed},
		"a block around":      {[]Peer{blockPeer("10.0.0.0/8")}, Allowed},
		"two halves":          {[]Peer{blockPeer("10.244.0.0/17"), blockPeer("10.244.128.0/17")}, Allowed},
		"a block beside":      {[]Peer{blockPeer("172.17.0.0/16")}, Denied},
		"an exception around": {[]Peer{blockPeer("0.0.0.0/0", "10.0.0.0/8")}, Denied},
		"a block inside":      {[]Peer{blockPeer("10.244.7.0/24")}, Unknown},
		"an exception inside": {[]Peer{blockPeer("0.0.0.0/0", "10.244.7.7/32")}, Unknown},
	} {
		cluster, q := guardedDB(Rule{Peers: c.peers}), webToDB("80")
		for i := range cluster.Pods {
			cluster.Pods[i].Node, cluster.Pods[i].Addresses = "", nil
		}
		q.From.Within = []netip.Prefix{netip.MustParsePrefix("10.244.0.0/16")}
		e := explained(t, cluster, q)
		assert.Equal(t, c.want, e.Verdict, "%s: %v", name, e)
		assert.False(t, e.Connections[0].From.Address.IsValid(), "a stand-in is not shown")
	}
}

func TestBadQuestions(t *testing.T) {
	c := guardedDB()
	old := podAt(3, "old")
	old.Name, old.Terminating, old.Since = "old", true, time.Now()
	c.Pods = append(c.Pods, old)
	from := func(end End) Question { return Question{From: end, To: podEnd("pod0"), Port: "80"} }
	for want, q := range map[string]Question{
		"pod x/none: is not known":                    from(podEnd("none")),
		"its address fd00:2::5 belongs to pod x/pod3": from(podEnd("old")),
		"224.0.0.1: does not identify a host":         from(addressEnd("224.0.0.1")),
		"is empty":                                    from(End{}),
		"of the same family":                          {From: addressEnd("10.9.9.9"), To: addressEnd("fd00::9"), Port: "1"},
		`"0": is out of range`:                        webToDB("0"),
		`"65536": is out of range`:                    webToDB("65536"),
		`"80/icmp": is not a port with a protocol`:    webToDB("80/icmp"),
		`"": is not a port`:                           webToDB(""),
		"sql as 5432/tcp":                             webToDB("sql/udp"),
		"like 9000/sctp":                              webToDB("sctp"),
		"or one of sql, dns":                          webToDB("http"),
		"as 53/udp and as 53/tcp":                     webToDB("dns"),
	} {
		_, err := Explain(c, q)
		assert.ErrorContains(t, err, want)
	}
	assert.Equal(t, "53/udp", explained(t, c, webToDB("dns/UDP")).Connections[0].Port)
}

// withTier returns guardedDB with a cluster policy in a tier, for all pods.
func withTier(c Cluster, tier Tier, name string, rules ...ClusterRule) Cluster {
	c.ClusterPolicies = append(slices.Clone(c.ClusterPolicies), ClusterPolicy{Name: name, Tier: tier, Ingress: rules})
	return c
}

func fromAll(action Action, ports ...Port) ClusterRule {
	return ClusterRule{Name: "all", Action: action, Peers: []ClusterPeer{{Namespaces: &Selector{}}}, Ports: ports}
}

func TestAnExplanationFollowsTheTiers(t *testing.T) {
	open, dns := guardedDB(), Port{Protocol: UDP, Number: 53}
	open.Policies = nil
	passed := withTier(open, Admin, "delegate", fromAll(Pass), fromAll(Accept, dns))
	assert.Equal(t, `denied
pod x/pod3 (10.0.2.5 on there) to pod x/pod0 (10.0.1.2 on here), 53/tcp
  egress allowed: no policy isolates pod x/pod3 for egress
  ingress denied: Deny by ingress[1] "all" of ClusterNetworkPolicy default (tier Baseline)
    after Pass by ingress[0] "all" of ClusterNetworkPolicy delegate (tier Admin)
    nearest rule: ingress[0] "all" of ClusterNetworkPolicy default (tier Baseline)
      protocol: the rule has 53/udp, not 53/tcp
`, explained(t, withTier(passed, Baseline, "default", fromAll(Accept, dns), fromAll(Deny)), webToDB("53")).String())

	broken := withTier(open, Admin, "broken", ClusterRule{Action: Pass, Unsupported: "it is too new"})
	d := explained(t, broken, webToDB("53")).Connections[0].Ingress
	assert.Equal(t, &RuleRef{Tier: Admin, Policy: "broken", Action: Deny}, d.Rule)
	assert.Contains(t, d.Reason, "fails closed: it is too new")
}

func TestAnAuditedDenialPasses(t *testing.T) {
	q := webToDB("80")
	q.Audit = &Audit{Namespaces: []string{"x"}}
	e := explained(t, guardedDB(), q)
	assert.Equal(t, Audited, e.Verdict)
	assert.Contains(t, e.String(), "ingress audited (would be denied, passes in audit mode): pod x/pod0 is isolated")
	assert.Regexp(t, "^audited ", e.String())

	forbidden := withTier(guardedDB(), Admin, "never", fromAll(Deny))
	assert.Equal(t, Denied, explained(t, forbidden, q).Verdict)
	q.Audit.All = true
	assert.Equal(t, Audited, explained(t, forbidden, q).Verdict)

	enforcer, err := New(Config{Node: "here", ClusterPolicies: true, Audit: q.Audit})
	require.NoError(t, err)
	enforcer.Sink().replace(forbidden)
	e, err = enforcer.Explain(webToDB("80"))
	require.NoError(t, err)
	assert.Equal(t, Audited, e.Verdict)
	assert.Equal(t, []IsolatedPod{
		{Namespace: "x", Name: "pod0", Addresses: addressesOf(0), Ingress: []string{"Admin:never", "db"}, Audited: true},
	}, enforcer.Isolated())
}

func TestAnEnforcerSeparatesFactsFromPredictions(t *testing.T) {
	e, err := New(Config{Node: "here"})
	require.NoError(t, err)
	_, err = e.Explain(webToDB("80"))
	require.ErrorContains(t, err, "pods have not been listed")
	require.Empty(t, e.Isolated())

	c := guardedDB(Rule{Peers: []Peer{{Pods: app("web")}}})
	web := c.Pods[1]
	c.Pods = c.Pods[:1]
	c.Policies = append(c.Policies, Policy{Namespace: "x", Name: "web", Pods: app("web"), Egress: &Isolation{}})
	e.Sink().replace(c)
	ask := func(q Question, others ...Pod) Connection {
		explanation, err := e.Explain(q, others...)
		require.NoError(t, err)
		return explanation.Connections[0]
	}

	q := Question{From: End{Address: web.Addresses[0], Node: "there"}, To: podEnd("pod0"), Port: "80"}
	assert.Equal(t, Unknown, ask(q).Egress.Verdict, "the pod is not known")
	got := ask(q, web)
	assert.Equal(t, []any{Denied, true, Denied, false},
		[]any{got.Egress.Verdict, got.Egress.Predicted, got.Ingress.Verdict, got.Ingress.Predicted})
	assert.Contains(t, got.Ingress.Mismatches[0].Text, "has not received pod x/pod3", "others do not change the rules")
	e.Sink().Pods.Set(web)
	assert.Equal(t, Allowed, ask(q).Ingress.Verdict)

	e.Attach(Attachment{ID: "1", Namespace: "x", Name: "new", Addresses: addressesOf(1)})
	q.To = podEnd("new")
	assert.Contains(t, ask(q).Ingress.Reason, "has not received the labels of the pod")
	assert.Equal(t, []IsolatedPod{
		{Namespace: "x", Name: "new", Addresses: addressesOf(1), Ingress: []string{"db"}, Egress: []string{"web"}},
		{Namespace: "x", Name: "pod0", Addresses: addressesOf(0), Ingress: []string{"db"}},
	}, e.Isolated())
}

func TestAPredictionRunsBesideChanges(t *testing.T) {
	c := guardedDB(Rule{Peers: []Peer{{Pods: app("web")}}})
	e := enforcerOf(t, c)
	var changing sync.WaitGroup
	defer changing.Wait()
	changing.Go(func() {
		for range 50 {
			e.Sink().Policies.Set(c.Policies...)
			e.Sink().Pods.Set(podAt(1, "a"), podAt(1, "b"))
		}
	})
	for range 50 {
		explanation, err := e.Explain(webToDB("80"))
		require.NoError(t, err)
		require.Equal(t, Allowed, explanation.Verdict)
	}
}
