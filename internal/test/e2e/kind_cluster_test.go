package e2e

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// kindCluster is an operator whose shell knows only one kind cluster. The operator has no suite.
type kindCluster struct {
	*operator
	engine                    string // docker or podman
	controlPlane, bridge, ptp string // the nodes, whose containers have the same names
}

// startKind returns the cluster that CNIKIT_KIND names, or creates the tutorial's for the duration of the test.
func startKind(t *testing.T) *kindCluster {
	testenv.Tool(t, "kind")
	testenv.Tool(t, "kubectl")
	tree, err := filepath.Abs(root)
	require.NoError(t, err)

	given := os.Getenv("CNIKIT_KIND")
	name := given
	if given == "" {
		name = "soak-" + strings.ToLower(rand.Text()[:8])
	}
	k := &kindCluster{
		operator:     &operator{dir: tree, tools: t.TempDir(), blocks: documented(t), ran: map[string]bool{}},
		engine:       kindEngine(t),
		controlPlane: name + "-control-plane", bridge: name + "-worker", ptp: name + "-worker2",
	}

	// With its own kubeconfig, no command can reach the user's other clusters.
	k.vars = map[string]string{
		"KUBECONFIG":                 filepath.Join(k.tools, "kubeconfig"),
		"KUBECACHEDIR":               filepath.Join(k.tools, "cache"),
		"KIND_CLUSTER_NAME":          name,
		"KIND_EXPERIMENTAL_PROVIDER": k.engine,
		"REGISTRY":                   "",
		"CHART":                      "examples/bridge-vxlan/deploy/chart", // Helm keeps the image of make deploy
		"TOOLS":                      k.tools,
	}
	k.shell(t, `ln -s "$(scripts/helm.sh)" "$PWD/bin/kubectl-cnikit" "$TOOLS"`) // make deploy builds the plugin

	if given == "" {
		k.create(t)
	} else {
		k.shell(t, `umask 077; kind get kubeconfig --name "$KIND_CLUSTER_NAME" >"$KUBECONFIG"`)
	}
	require.ElementsMatch(t, k.allNodes(), strings.Fields(k.get(t, "nodes", "{.items[*].metadata.name}")),
		"the cluster must have the tutorial's nodes")
	return k
}

// kindEngine prefers Docker, as kind does.
func kindEngine(t *testing.T) string {
	if engine := os.Getenv("KIND_EXPERIMENTAL_PROVIDER"); engine != "" {
		return engine
	}
	if exec.CommandContext(t.Context(), "docker", "info").Run() == nil {
		return "docker"
	}
	return "podman"
}

func (k *kindCluster) create(t *testing.T) {
	remove := blockWith(t, "run/tutorial.md", "kind delete cluster")
	t.Cleanup(func() {
		out, err := k.executeContext(context.WithoutCancel(t.Context()), remove)
		assert.NoError(t, err, out)
	})

	t.Log(k.shell(t, blockWith(t, "run/tutorial.md", "kind create cluster")))
}

// blockWith returns the block that contains a command. The blocks that only kind can run have no names.
func blockWith(t *testing.T, page, command string) string {
	t.Helper()
	found := slices.DeleteFunc(allBlocks(t), func(b block) bool {
		return b.page != page || !strings.Contains(b.text, command)
	})
	require.Len(t, found, 1, "%s must have one block with %q", page, command)
	return found[0].text
}

func (k *kindCluster) workers() []string  { return []string{k.bridge, k.ptp} }
func (k *kindCluster) allNodes() []string { return append(k.workers(), k.controlPlane) }

// on runs commands as root on a node, and returns their output. Each must succeed.
func (k *kindCluster) on(t *testing.T, node, script string) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), blockPatience)
	defer cancel()

	out, err := exec.CommandContext(ctx, k.engine, "exec", node, "bash", "-euo", "pipefail", "-c", script).CombinedOutput()
	require.NoError(t, err, "on %s: %s\n%s", node, script, out)
	return string(out)
}

// installPackages installs what a node's image lacks, and starts no service.
func (k *kindCluster) installPackages(t *testing.T, node, packages string) {
	t.Helper()
	k.on(t, node, fmt.Sprintf(`if dpkg -s %[1]s; then exit; fi
		printf '#!/bin/sh\nexit 101\n' | install /dev/stdin /usr/sbin/policy-rc.d
		apt-get -qq update
		DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Options::=--force-confold \
			install --no-install-recommends %[1]s`, packages))
}

// overrideUnit adds a setting to a section of a node's systemd service.
func (k *kindCluster) overrideUnit(t *testing.T, node, service, section, setting string) {
	t.Helper()
	k.on(t, node, fmt.Sprintf(`printf '[%s]\n%s\n' | install -Dm644 /dev/stdin /etc/systemd/system/%s.service.d/test.conf
		systemctl daemon-reload`, section, setting, service))
}

// get returns fields of Kubernetes objects.
func (k *kindCluster) get(t *testing.T, objects, jsonPath string) string {
	t.Helper()
	return k.shell(t, fmt.Sprintf("kubectl get %s -o jsonpath='%s'", objects, jsonPath))
}

func (k *kindCluster) applyManifest(t *testing.T, manifest string) {
	t.Helper()
	k.shell(t, "kubectl apply -f - <<'EOF'\n"+manifest+"\nEOF")
}

// awaitSlowly is await for conditions that start programs, which would otherwise starve the cluster.
func awaitSlowly(t *testing.T, what string, wrong func() string) {
	t.Helper()
	await(t, what, func() string {
		time.Sleep(2 * time.Second)
		return wrong()
	})
}

// awaitSuccess repeats commands until they succeed.
func (k *kindCluster) awaitSuccess(t *testing.T, what, script string) {
	t.Helper()
	awaitSlowly(t, what, func() string {
		if out, err := k.execute(t, script); err != nil {
			return fmt.Sprintf("%v: %s", err, out)
		}
		return ""
	})
}

// awaitFinding waits until "kubectl cnikit status" has a fault or note for a node, with words in its message or fix.
func (k *kindCluster) awaitFinding(t *testing.T, node, code, words string) {
	t.Helper()
	type group struct {
		Instances []struct{ Node, Code, Message, Fix string }
	}

	awaitSlowly(t, fmt.Sprintf("%s has the finding %s with %q", node, code, words), func() string {
		out, _ := k.execute(t, "kubectl cnikit status -o json") // a fault makes it fail
		var report struct{ Findings, Notes []group }
		require.NoError(t, json.Unmarshal([]byte(out), &report), out)

		for _, g := range slices.Concat(report.Findings, report.Notes) {
			for _, f := range g.Instances {
				if f.Node == node && f.Code == code && strings.Contains(f.Message+" "+f.Fix, words) {
					return ""
				}
			}
		}
		return out
	})
}

// describe logs what explains a failure, because the cluster may be deleted next.
func (k *kindCluster) describe(t *testing.T) {
	out, _ := k.execute(t, `set +e
		kubectl get nodes,pods -A -o wide
		kubectl events -A --types=Warning | tail -n 30
		kubectl cnikit status
		kubectl -n kube-system logs -l app.kubernetes.io/name=cnikit -c agent --prefix --tail=30`)
	t.Log(out)
}
