package agent_test

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
)

// runRecipe runs the firewall commands of the deployment's instructions.
func (h *host) runRecipe(t *testing.T) {
	t.Helper()
	text, err := os.ReadFile("../../docs/run/prepare-hosts.md")
	require.NoError(t, err)

	_, recipe, _ := strings.Cut(string(text), "<!-- run: accept forward -->")
	commands := regexp.MustCompile(`(?m)^ip6?tables .*$`).FindAllString(recipe, -1)
	require.NotEmpty(t, commands)
	h.do(t, commands...)
}

// The firewall commands of the instructions let packets of pods pass.
func TestRecipesOfTheDeployment(t *testing.T) {
	long(t)
	cnitest.Tool(t, "iptables")
	a, b := newPair(t)
	nodes := []overlay.Node{
		newNode("a", "192.0.2.1", "10.244.1.0/24", "fd00:244:0:1::/64"),
		newNode("b", "192.0.2.2", "10.244.2.0/24", "fd00:244:0:2::/64"),
	}

	hosts := []*host{a, b}
	var pods []*pod
	for _, h := range hosts {
		h.do(t, "iptables -P FORWARD DROP")
		h.do(t, "ip6tables -P FORWARD DROP")
		h.publish(t, nodes...)
		h.startReady(t, h.pluginFlags(t, "-accept-forward=false")...)
		pods = append(pods, h.addPod(t, "pod"))
	}

	four, six := pods[1].ips[0], pods[1].ips[1]
	pods[0].requireCutOff(t, four, "nothing is forwarded")
	pods[0].requireCutOff(t, six, "nothing is forwarded")

	for _, h := range hosts {
		h.runRecipe(t)
	}
	pods[0].reach(t, four)
	pods[0].reach(t, six)
}
