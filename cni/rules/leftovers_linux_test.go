package rules_test

import (
	"maps"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// An administrator saves the ruleset, and loads it at each reload and boot.
func TestSavedRulesetMeansTheSame(t *testing.T) {
	forEachKind(t, func(t *testing.T, n *node) {
		wide := n.attach("wide", 8080)
		n.keys["conditionsV4"], n.keys["conditionsV6"], n.keys["masqAll"] =
			[]string{"-s", "192.0.2.8/29"}, []string{"!", "-d", "2001:db8::/32"}, true
		narrow := n.attach("narrow", 8080, 8081)
		wide.serve(80)
		narrow.serve(80)
		before := n.content()
		n.load(n.saved())
		require.Equal(t, before, n.content())
		require.NoError(t, n.check(wide))
		require.NoError(t, n.check(narrow))
		n.world.answers("10.1.0.1", 0, "192.0.2.1:8080")
		n.answers("10.1.0.1", 0, "127.0.0.1:8080")

		require.NoError(t, n.check(n.attach("later", 8082)))
		require.NoError(t, n.call("portmap", cni.CommandDel, narrow))
		n.world.answers("192.0.2.9", 0, "192.0.2.1:8080")
	})
}

func TestRulesetFromBeforeTheBootDoesNoHarm(t *testing.T) {
	testenv.Long(t)
	forEachKind(t, func(t *testing.T, before *node) {
		before.attach("old", 8080)
		boot := func() *node {
			n := newNode(t, before.kind)
			n.load(before.saved())
			n.keys["ipMasq"], n.keys["macspoofchk"] = false, false
			return n
		}
		for _, next := range [][2]string{{"pods", "new"}, {"pods", "old"}, {"renamed", "new"}} {
			n := boot()
			n.keys["name"] = next[0]
			n.attach(next[1])
			if next[1] == "old" {
				require.NotContains(t, n.saved(), "8080")
			} else {
				require.NotRegexp(t, `8080|10\.1\.0\.2|fd00:1::2`, n.saved(), next)
			}
		}
		n := boot()
		n.keep()
		require.NotContains(t, n.saved(), "pods:old:")
		n.serve(8080)
		n.world.answers("192.0.2.9", 0, "192.0.2.1:8080")
	})
}

// The conflist has lost the plugin for ports.
func TestPortsEndWithThePair(t *testing.T) {
	forEachKind(t, func(t *testing.T, n *node) {
		a := n.attach("a", 8080)
		b := n.attach("b", 8081)
		require.NoError(t, n.call(n.kind, cni.CommandDel, a))
		require.NotContains(t, n.saved(), "8080")
		require.NoError(t, n.check(b))
		b.keys["cni.dev/valid-attachments"], b.result = []any{}, nil
		require.NoError(t, n.call(n.kind, cni.CommandGC, b))
		require.NotContains(t, n.saved(), "8081")
	})
}

// behindAgent makes the node masquerade as an agent does, so that no rule of a plugin has a container's address.
func (n *node) behindAgent() {
	n.keys["ipMasq"] = false
	n.load("table ip agent { chain c { type nat hook postrouting priority 100; oifname uplink masquerade; }; }")
	n.world.serve(123)
}

// talk opens one connection from the first container, and one to it.
func (n *node) talk(p *pod) {
	stop := p.serve(80)
	p.answers("192.0.2.1", 123, "192.0.2.9:123")
	n.answers("10.1.0.1", 5000, "10.1.0.2:80")
	stop()
	require.Equal(n.t, 2, n.tracked())
}

// collect sends a GC with the configuration of p.
func (n *node) collect(p *pod, valid ...string) error {
	attachments := []map[string]string{}
	for _, id := range valid {
		attachments = append(attachments, map[string]string{"containerID": id, "ifname": "eth0"})
	}

	keys := maps.Clone(p.keys)
	keys["cni.dev/valid-attachments"] = attachments
	return n.call(n.kind, cni.CommandGC, &pod{keys: keys})
}

func (n *node) delete(p *pod) error { return n.call(n.kind, cni.CommandDel, p) }

func TestConnectionsEndWithTheContainer(t *testing.T) {
	collect := func(n *node, p *pod) error { return n.collect(p, "next") }
	for name, c := range map[string]struct {
		lose func(*node, *pod)
		end  func(*node, *pod) error
	}{
		"running":           {func(*node, *pod) {}, (*node).delete},
		"without result":    {func(_ *node, p *pod) { p.result = nil }, (*node).delete},
		"without namespace": {(*node).kill, (*node).delete},
		"without either":    {func(n *node, p *pod) { n.kill(p); p.result = nil }, (*node).delete},
		"with only a link":  {func(_ *node, p *pod) { p.netns, p.result = "", nil }, (*node).delete},
		"GC of a link":      {func(*node, *pod) {}, collect},
		"GC of a lease":     {(*node).kill, collect},
	} {
		t.Run(name, func(t *testing.T) {
			forEachKind(t, func(t *testing.T, n *node) {
				n.behindAgent()
				p := n.attach("a")
				n.talk(p)
				c.lose(n, p)
				require.NoError(t, c.end(n, p))
				require.Zero(t, n.tracked())

				n.newLeases()
				n.talk(n.attach("next"))
				require.NoError(t, c.end(n, p))
				require.Equal(t, 2, n.tracked(), "after a repetition")
			})
		})
	}
}

func TestConnectionsOfAValidContainerSurviveGC(t *testing.T) {
	forEachKind(t, func(t *testing.T, n *node) {
		n.behindAgent()
		p := n.attach("a")
		n.talk(p)
		n.kill(p) // so only the list speaks for it

		require.NoError(t, n.collect(p, "a"))
		require.Equal(t, 2, n.tracked())
	})
}

// The flush matches by address alone, so a stale lease must not end the connections of the address's present user.
func TestConnectionsOutlastTheLeaseOfAnotherContainer(t *testing.T) {
	for name, end := range map[string]func(*node, *pod) error{
		"DEL": (*node).delete,
		"GC":  func(n *node, p *pod) error { return n.collect(p, "live") },
	} {
		t.Run(name, func(t *testing.T) {
			forEachKind(t, func(t *testing.T, n *node) {
				n.behindAgent()
				dead := n.attach("dead")
				n.kill(dead)
				dead.result = nil
				n.newLeases()
				n.talk(n.attach("live"))

				require.NoError(t, end(n, dead))
				require.Equal(t, 2, n.tracked())
			})
		})

		t.Run(name+" in an isolated network", func(t *testing.T) {
			n := newNode(t, "bridge")
			n.behindAgent()
			live := n.attach("live")
			n.talk(live)
			n.kill(live) // like a host behind an uplink, it is now invisible

			n.newLeases()
			n.keys["name"], n.keys["bridge"], n.keys["isGateway"] = "isolated", "cni1", false
			dead := n.attach("dead")
			n.kill(dead)
			dead.result = nil

			require.NoError(t, end(n, dead))
			require.Equal(t, 2, n.tracked())
		})
	}
}
