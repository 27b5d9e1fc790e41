package agent_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
)

func TestAgentReportsWhyItIsNotReady(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		flags  []string
		nodes  []overlay.Node
		reason finding
	}{
		"mtu beyond the underlay": {
			flags: []string{"-mtu", "1500"}, nodes: []overlay.Node{nodeA()},
			reason: finding{Code: codes.MTUTooLarge, Subject: "eth0", Text: []string{"mtu=1500", "1450"}},
		},
		"own node is not in the topology": {
			nodes:  []overlay.Node{nodeB()},
			reason: finding{Code: codes.NodeProblem, Subject: "a", Text: []string{`which are "b"`}},
		},
		"own node has no address": {
			nodes:  []overlay.Node{{Name: "a", UID: "uid-a", PodCIDRs: []string{"10.244.1.0/24"}}},
			reason: finding{Code: codes.NodeProblem, Subject: "a", Text: []string{"address"}},
		},
		"the address is another machine's": {
			nodes:  []overlay.Node{newNode("a", "192.0.2.77", "10.244.1.0/24", "fd00:1::/64")},
			reason: finding{Code: codes.UnderlayAddress, Subject: "192.0.2.77"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newHost(t)
			h.publish(t, c.nodes...)
			h.start(t, c.flags...)
			h.awaitFirstNotReady(t, c.reason)
			assert.NoFileExists(t, h.conflist())
			assert.NotContains(t, h.state(t).String(), "vxlan")
		})
	}
}

// An MTU of 1300 bytes less 50 for the tunnel is below the 1280 that IPv6 needs. Without a status
// file, readiness is only in the log.
func TestReadinessIsLogged(t *testing.T) {
	t.Parallel()
	for name, flags := range map[string][]string{"status file": nil, "none": {"-status-file="}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newHost(t, nodeA())
			h.put(t, "template", `{"cniVersion":"1.0.0","name":{{json .Name}},"plugins":[{{range .Subnets}}{"type":"mine"}{{end}}]}`)
			h.start(t, append([]string{"-resync", "20ms", "-conflist-template", h.path("template")}, flags...)...)
			h.awaitLogAfter(t, 0, `level=WARN msg="not ready" reason="-conflist-template=\"`+h.path("template")+
				`\": result of template: parse network configuration: decode JSON: line 1, `)

			h.stop(t)
			h.start(t, append([]string{"-resync", "20ms"}, flags...)...)
			h.awaitLogAfter(t, 0, `level=INFO msg="ready: pods can be attached"`)

			before := len(h.log())
			h.do(t, "ip link del cnikit.5000")
			h.awaitLogAfter(t, before, "msg=round")
			h.stop(t)

			assert.Equal(t, 1, strings.Count(h.log(), "not ready"), "an unchanged state is logged once")
			assert.Equal(t, 1, strings.Count(h.log(), "ready: pods"))
		})
	}
}

func TestAgentRefusesAnUnderlayTooNarrowForIPv6(t *testing.T) {
	t.Parallel()
	h := newHostOn(t, 1300)
	h.publish(t, nodeA())
	h.start(t)
	h.awaitFirstNotReady(t, finding{Code: codes.PodMTU, Text: []string{"1300", "1250", "1280", "1330"}})
	assert.NoFileExists(t, h.conflist())
}

func TestAgentReportsAMissingTopology(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	h.start(t)
	h.awaitFirstNotReady(t, finding{Code: codes.SourceError, Text: []string{"topology.json"}})

	h.publish(t, nodeA())
	h.awaitStatus(t, isReady)
}

func TestTheStatusShowsFaultsOfTheTopologyFile(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	h.publishText(t,
		`{"version":1,"nodes":[{"name":"a","uid":"u","podCIDRs":"10.244.1.0/24","addresses":["192.0.2.1"]},{"name":"b"}]}`)
	h.start(t)
	r := h.awaitStatus(t, notReady)
	const wrongType = `node "a" (entry 1): podCIDRs: want a list of strings, not a string; the node is ignored`
	assert.Equal(t, wrongType, r.Reason, "the own entry is the cause, not that the node is not there")
	assert.Equal(t, []string{wrongType}, r.Source)

	h.publishText(t,
		`{"version":1,"nodes":[{"name":"a","uid":"u","podCIDRs":["10.244.1.0/24"],"adresses":["192.0.2.1"]},{"uid":7}]}`)
	r = h.awaitStatus(t, func(r report) bool {
		return strings.Contains(r.Reason, `key "adresses" is not known`) &&
			strings.Contains(r.Reason, "do not contain an IPv4 or IPv6 unicast address")
	})
	assert.NotContains(t, r.Reason, "entry 2", "another node's entry is not a reason")
	assert.Len(t, r.Source, 2)

	h.publishText(t, `{"version":1,"nodes":[{"name":7}]}`)
	h.awaitStatus(t, func(r report) bool {
		return strings.Contains(r.Reason, "entry 1: name: want") &&
			strings.Contains(r.Reason, `node "a": is not among the nodes`)
	})

	h.publish(t, nodeA())
	h.awaitStatus(t, func(r report) bool { return r.Ready && len(r.Source) == 0 })

	h.publishText(t, `{"version":1,`)
	r = h.awaitStatus(t, func(r report) bool { return len(r.Source) > 0 })
	assert.True(t, r.Ready, "the nodes read before stay")
	assert.Contains(t, r.Source[0], "line 1, column 13")
	h.publish(t, nodeA())
	h.awaitStatus(t, func(r report) bool { return len(r.Source) == 0 })
}

func TestTheConflistIsHeldBackIfTheInterfaceIsNotABridge(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())
	h.start(t, "-bridge", "eth0")
	h.awaitFirstNotReady(t, finding{Code: codes.BridgeUnusable, Subject: "eth0", Text: []string{`"veth"`}})
	assert.NoFileExists(t, h.conflist())
}

// Without a conflist, a runtime could not delete the present pods, and would report its own reason
// instead of ours.
func TestTheConflistStaysWhenTheBridgeBecomesSomethingElse(t *testing.T) {
	long(t)
	for name, whileDown := range map[string]bool{"while the agent runs": false, "while it does not": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newHost(t, nodeA())
			flags := h.pluginFlags(t, "-resync", "50ms")
			h.startReady(t, flags...)
			p := h.addPod(t, "pod")

			if whileDown {
				h.stop(t)
			}
			h.runLocked(t, func() { // otherwise the agent would make the bridge between the two commands
				h.do(t, "ip link del cni0", "ip link add cni0 type veth peer name other")
			})
			if whileDown {
				h.start(t, flags...)
			}

			unusable := finding{Code: codes.BridgeUnusable, Subject: "cni0", Text: []string{`"veth"`}}
			reason := h.awaitFirstNotReady(t, unusable).Reason
			require.ErrorContains(t, h.runtimeStatus(t), reason)
			require.ErrorContains(t, h.newPod(t, "late").add(t), "cni0")
			require.NoError(t, p.del(t))
			assert.Empty(t, h.leases(t))

			require.NoError(t, os.Remove(h.conflist()))
			if !whileDown {
				awaitFile(t, h.conflist())
			}

			h.do(t, "ip link del cni0")
			h.awaitStatus(t, isReady)
			assert.FileExists(t, h.conflist())
			require.NoError(t, p.add(t))
			require.NoError(t, p.del(t))

			h.do(t, "ip link set eth0 mtu 1400")
			h.awaitStatus(t, func(r report) bool { return r.Ready && r.MTU == 1350 })
		})
	}
}

// The report of an earlier agent may be outdated. In this test the API server does not answer.
func TestAStaleFileDoesNotReportReadyForLong(t *testing.T) {
	long(t)
	for name, c := range map[string]struct{ broken, want string }{
		"the tunnel is gone": {"ip link del cnikit.5000", "does not exist"},
		"the tunnel is down": {"ip link set cnikit.5000 down", "is down"},
		"the tunnel is up":   {},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newHost(t, nodeA(), nodeB())
			h.startReady(t)
			h.kill(t)
			if c.broken != "" {
				h.do(t, c.broken)
			}

			api := newAPIServer(t, h)
			api.hang()
			h.startOn(t, api, "-cache-file=")
			if c.want != "" {
				h.awaitFirstNotReady(t, finding{Code: codes.TunnelDown, Subject: "cnikit.5000", Text: []string{c.want}})
				return
			}

			rig.Await(t, "the agent sends a request", func() bool { return len(api.Requests()) > 0 })
			before := h.awaitStatus(t, func(report) bool { return true })
			assert.True(t, before.Ready, "a restart is not an outage")

			api.endpoint.Down()
			r := h.awaitStatus(t, func(r report) bool { return len(r.Source) > 0 })
			assert.True(t, r.Ready, "nor is an API server that is down")
			assert.Equal(t, before.PodCIDRs, r.PodCIDRs)
			h.do(t, "ip link del cnikit.5000")
			h.awaitFirstNotReady(t, apiServerDown()) // which could bring it back

			api.resume()
			api.put(nodeA())
			api.endpoint.Up()
			h.awaitStatus(t, isReady)
		})
	}
}

// An earlier agent's reason for "not ready" is not repeated.
func TestAStaleFileDoesNotComplainForLong(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())
	h.startReady(t)
	h.kill(t)
	require.NoError(t, os.WriteFile(h.statusFile(), []byte(`{"ready":false,"reason":"an outdated reason"}`), 0o600))

	api := newAPIServer(t, h)
	api.endpoint.Down()
	h.startOn(t, api, "-cache-file=")
	h.awaitNotReady(t, apiServerDown())
}

// Plugins read the file with every STATUS, so it stays short in a large network.
func TestTheStatusListsOnlySoManyProblems(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	const listed = 100
	nodes := []overlay.Node{nodeA()}
	for i := range listed + 20 {
		nodes = append(nodes,
			overlay.Node{Name: fmt.Sprintf("bad%d", i), UID: fmt.Sprint(i), PodCIDRs: []string{"10.9.0.0/24"}})
	}

	h.publish(t, nodes...)
	h.start(t)
	r := h.awaitStatus(t, isReady)
	assert.Len(t, r.Problems, listed)
	assert.Equal(t, 20, r.Omitted)
}

func TestReady(t *testing.T) {
	t.Parallel()
	path := filepath.Join(testenv.RunDir(t), "status.json")
	ask := func() (code int, said string) {
		code, stdout, said := execute(t, "ready", "-status-file", path)
		assert.Empty(t, stdout)
		return code, said
	}

	code, said := ask()
	assert.Equal(t, 1, code)
	assert.Equal(t, "cnikit-agent: not ready: the agent has not reported yet, "+path+" does not exist\n", said)

	for content, want := range map[string]string{
		`{"ready":true,"problems":[]}`:          "",
		`{"ready":false,"reason":"no address"}`: "cnikit-agent: not ready: no address\n",
		`{}`: "cnikit-agent: not ready: the agent gives no reason in " +
			path + "; see its log\n",
		`{"ready":`: "cnikit-agent: read status: " + path +
			": unexpected end of JSON input; check that an agent writes it\n",
	} {
		require.NoError(t, os.WriteFile(path, []byte(content), 0o600))
		code, said = ask()
		assert.Equal(t, want != "", code == 1, content)
		assert.Equal(t, want, said)
	}
}
