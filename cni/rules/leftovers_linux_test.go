package rules_test

import (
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

func TestConnectionsEndWithTheContainer(t *testing.T) {
	for name, end := range map[string]func(*node, *pod){
		"running":           func(*node, *pod) {},
		"without result":    func(_ *node, p *pod) { p.result = nil },
		"without namespace": func(n *node, p *pod) { n.kill(p) },
	} {
		t.Run(name, func(t *testing.T) {
			forEachKind(t, func(t *testing.T, n *node) {
				n.keys["ipMasq"] = false // the agent masquerades
				n.load("table ip agent { chain c { type nat hook postrouting priority 100; oifname uplink masquerade; }; }")
				n.world.serve(123)
				talk := func(p *pod) {
					stop := p.serve(80)
					p.answers("192.0.2.1", 123, "192.0.2.9:123")
					n.answers("10.1.0.1", 5000, "10.1.0.2:80")
					stop()
					require.Equal(t, 2, n.tracked())
				}
				p := n.attach("a")
				talk(p)
				end(n, p)
				require.NoError(t, n.call(n.kind, cni.CommandDel, p))
				require.Zero(t, n.tracked())

				n.newLeases()
				talk(n.attach("next"))
				require.NoError(t, n.call(n.kind, cni.CommandDel, p))
				require.Equal(t, 2, n.tracked(), "after a repeated DEL")
			})
		})
	}
}
