package policy

import (
	"context"
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/reconcile"
)

// These are the hosts and ports of shop.
const (
	db = iota
	web
	other
	farWeb
	outside

	dbPort, closedPort = 255, 256
)

// shop has a database that accepts only web servers, and cannot connect to anything.
func shop() Cluster {
	return Cluster{
		Pods: []Pod{podAt(db, "db"), podAt(web, "web"), podAt(other, "other"), podAt(farWeb, "web")},
		Policies: []Policy{{Namespace: "x", Name: "db", Pods: app("db"), Egress: &Isolation{}, Ingress: &Isolation{[]Rule{{
			Peers: []Peer{{Pods: app("web")}, {Block: &Block{Prefix: netip.MustParsePrefix("192.0.2.0/24")}}},
			Ports: []Port{{Protocol: TCP, Number: dbPort}, {Protocol: UDP, Number: dbPort}},
		}}}}},
	}
}

// large has 20 pods on each node, and a policy for each five pods. Each namespace has 100 pods, which may connect to
// each other. Every fourth policy accepts all pods of the cluster, the others an application of their namespace.
func large(pods int) (c Cluster) {
	for i := range pods {
		namespace, name, node := fmt.Sprint("namespace-", i/100), fmt.Sprint("app-", i/5), i%(pods/20)
		if i%100 == 0 {
			c.Namespaces = append(c.Namespaces, Namespace{namespace, NewLabels(map[string]string{"name": namespace})})
		}
		c.Pods = append(c.Pods, Pod{
			Namespace: namespace, Name: fmt.Sprintf("%s-5d4f8c7b9-%05d", name, i), UID: fmt.Sprintf("%036d", i),
			Node:   fmt.Sprint("node-", node),
			Labels: NewLabels(map[string]string{"app": name, "pod-template-hash": "5d4f8c7b9"}),
			Ports:  []NamedPort{{"http", TCP, 8080}},
			Addresses: []netip.Addr{
				netip.AddrFrom4([4]byte{10, 128, byte(i >> 8), byte(i)}), netip.MustParseAddr(fmt.Sprintf("fd01::%x", i)),
			},
		})
		if node == 0 {
			c.Pods[i].Node = "here"
		}
		if i%5 != 0 {
			continue
		}
		client := Peer{Pods: app(fmt.Sprint("app-", i/5^1))}
		if i%20 == 0 {
			client = Peer{Namespaces: &Selector{}}
		}
		c.Policies = append(c.Policies, Policy{
			namespace, name, app(name), &Isolation{[]Rule{{[]Peer{client}, []Port{{Protocol: TCP, Name: "http"}}}}},
			&Isolation{[]Rule{{Peers: []Peer{{}}}, {Ports: []Port{{Protocol: UDP, Number: 53}}}}},
		})
	}
	return c
}

func attachmentOf(p Pod) Attachment {
	return Attachment{p.Name, p.Namespace, p.Name, p.UID, p.Addresses}
}

func (r *Rules) admits(from, to int) bool {
	return r.Allows(TCP, addressesOf(from)[0], netip.AddrPortFrom(addressesOf(to)[0], dbPort))
}

func enforcerOf(t testing.TB, c Cluster) *Enforcer {
	e, err := New(Config{
		Node: "here", Bridge: "br0", ClusterPolicies: c.ClusterPolicies != nil, PodCIDRs: c.PodCIDRs != nil,
	})
	require.NoError(t, err)
	e.Sink().replace(c)
	return e
}

// requireProblem requires that an enforcer has exactly one problem, and returns its text.
func requireProblem(t testing.TB, e *Enforcer, code, subject string) string {
	t.Helper()
	var f reconcile.Finding
	problems := e.Problems()
	require.Len(t, problems, 1)
	require.ErrorAs(t, problems[0], &f)
	require.Equal(t, code, f.Code)
	require.Equal(t, subject, f.Subject)
	return f.Error()
}

func TestAReportOfAttachedIPsIsNotCompiled(t *testing.T) {
	c := shop()
	reported, pending := c.Pods[db], c.Pods[db]
	pending.Addresses = nil
	c.Pods[db] = pending
	e := enforcerOf(t, c)
	e.Attach(attachmentOf(reported))
	rules := e.Rules()

	reported.Since = time.Unix(1, 0)
	e.Sink().Pods.Set(reported)
	require.Same(t, rules, e.Rules())

	relabeled := reported
	relabeled.Labels = podAt(db, "other").Labels
	e.Sink().Pods.Set(relabeled)
	require.True(t, e.Rules().admits(other, db))

	e.Sink().Pods.Set(pending, reported)
	e.Detach(attachmentOf(reported).ID)
	require.Equal(t, Compile("here", shop()).String(), e.Rules().String(), "the report counts without the attachment")

	e.Sink().Pods.Set(pending)
	require.Equal(t, Compile("here", c).String(), e.Rules().String())
}

func TestInvalidConfig(t *testing.T) {
	for want, c := range map[string]Config{
		"node: is empty": {}, `bridge="a/b"`: {Node: "n", Bridge: "a/b"},
		"too long": {Node: "n", Network: strings.Repeat("n", 201)},
	} {
		_, err := New(c)
		require.ErrorContains(t, err, want)
	}
}

func TestInvalidPoliciesAllowNothing(t *testing.T) {
	all, unknown := netip.MustParsePrefix("0.0.0.0/0"), Selector{{Key: "a", Operator: "Gt"}}
	for want, rule := range map[string]Rule{
		`peer 0: label "a": operator "Gt"`:     {Peers: []Peer{{Pods: unknown}}},
		`peer 1: label "a"`:                    {Peers: []Peer{{}, {Namespaces: &unknown}}},
		"peer 0: has both":                     {Peers: []Peer{{Pods: app("other"), Block: &Block{Prefix: all}}}},
		"peer 0: the ipBlock contains invalid": {Peers: []Peer{{Block: &Block{all, []netip.Prefix{{}}}}}},
		"ports[0]: protocol 0":                 {Ports: []Port{{}}},
		"ports[0]: 0-300 is not":               {Ports: []Port{{Protocol: TCP, End: 300}}},
		"ports[0]: 255-1 is not":               {Ports: []Port{{TCP, dbPort, 1, ""}}},
		"ports[0]: has the name":               {Ports: []Port{{TCP, dbPort, 0, "a"}}},
	} {
		c := shop()
		c.Policies[0].Ingress.Allow = append(c.Policies[0].Ingress.Allow, rule)
		e := enforcerOf(t, c)
		require.Equal(t, Compile("here", shop()).String(), e.Rules().String())
		require.Contains(t, requireProblem(t, e, codes.InvalidPolicy, "x/db"), "ingress[1] is omitted: "+want)
	}
	c := shop()
	c.Policies[0].Pods = unknown
	require.ErrorContains(t, c.Policies[0].Validate(), "isolates all pods")
	require.False(t, Compile("here", c).admits(farWeb, other))
}

func TestAttachedPodIsClosedUntilItArrives(t *testing.T) {
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	e, err := New(Config{Node: "here"})
	require.NoError(t, err)
	c, successor := shop(), podAt(other, "web")
	c.Pods[other].UID, successor.UID = "old", "new"
	a := attachmentOf(successor)
	e.Attach(a)
	require.ErrorContains(t, e.Wait(ended, a), "pods have not been listed")

	e.Sink().replace(c)
	require.ErrorContains(t, e.Wait(ended, a), "not received the pod")
	require.False(t, e.Rules().admits(other, outside) || e.Rules().admits(outside, other))

	successor.Addresses = nil
	e.Sink().Pods.Set(successor)
	require.ErrorContains(t, e.Wait(ended, a), "has not written the rules")
	require.True(t, e.Rules().admits(other, db))

	e.Sink().Pods.Delete(successor)
	require.True(t, e.Rules().admits(other, db), "the pod outlives its object")
	e.Sink().Pods.Set(successor)

	again := a
	again.ID = "next sandbox"
	e.Attach(again)
	e.Detach(a.ID)
	require.True(t, e.Rules().admits(other, db), "a late DEL does not affect the next owner")
	e.Detach(again.ID)
	require.False(t, e.Rules().admits(other, db))

	e.Attach(Attachment{ID: "not a pod", Addresses: addressesOf(web)})
	require.False(t, e.Rules().admits(web, db), "the rights of the former owner end")
}

func TestManyChangesAtOnce(t *testing.T) {
	c := large(400)
	e := enforcerOf(t, c)
	c.Pods = c.Pods[:100]
	e.Sink().Pods.Replace(c.Pods)
	require.Equal(t, Compile("here", c).String(), e.Rules().String())
}

func TestUnrelatedChangesKeepTheRules(t *testing.T) {
	e := enforcerOf(t, shop())
	before := e.Rules()
	e.Sink().Pods.Set(podAt(outside, "other"))
	e.Sink().Pods.Set(podAt(db, "db"))
	e.Sink().Policies.Set(Policy{Namespace: "y", Ingress: &Isolation{}})
	require.Same(t, before, e.Rules())
}
