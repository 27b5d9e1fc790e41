package kube

import (
	"fmt"
	"os"
	"runtime"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const example = "../../../examples/custom-agent/"

// edited returns a file of the example with one change.
func edited(t *testing.T, file, from, to string) string {
	text, err := os.ReadFile(example + file)
	require.NoError(t, err)
	return strings.Replace(string(text), from, to, 1)
}

func TestMistakesInAManifestAreNamed(t *testing.T) {
	for _, c := range []struct{ from, to, want string }{
		{"hostNetwork", "hostnetwork", "unknown field"},
		{"apps/v1", "v1", `no kind "DaemonSet"`},
		{"apps/v1", "app/v1", "0 DaemonSets"},
		{"hostNetwork: true", "", "hostNetwork="},
		{"matchLabels: {app.kubernetes.io/name", "matchLabels: {app", "selector="},
		{"  namespace: kube-system", "  namespace: net", "namespace=net"},
		{"AccountName: custom-agent", "AccountName: agent", "serviceAccountName=agent"},
		{"system-node-critical", "critical", "priorityClassName="},
		{"os: linux", "os: Linux", "nodeSelector="},
		{"operator: Exists", "{operator: Exists, effect: NoExecute}", "not-ready"},
		{"10%", "0%", "exactly one"},
		{"10%", "0, maxSurge: 1", "two agents"},
		{"name: agent", "name: my_agent", "name=my_agent"},
		{"locks, mountPath", "lock, mountPath", "is not a volume"},
		{"path: /run/cnikit", "path: /run/locks", "locks"},
		{"- NET_ADMIN", "- CAP_NET_ADMIN", "is unknown"},
		{"- NET_RAW", "", "capabilities=NET_RAW"},
		{"readOnlyRootFilesystem", "runAsNonRoot", "runAsNonRoot="},
		{"readOnlyRootFilesystem", "privileged", "privileged="},
		{"cpu: 20m", "cpu: 20", "requests.cpu=20"},
		{"requests: {cpu: 20m, memory: 32Mi", "limits: {memory: 32m", "limits.memory=32m"},
		{"/healthz", "/readyz", "livenessProbe="},
		{"/readyz/strict", "/healthz", "readinessProbe="},
	} {
		m, err := parseManifest(edited(t, "custom-agent.yaml", c.from, c.to))
		if err == nil {
			err = m.checkAgent()
		}
		assert.ErrorContains(t, err, c.want, c.to)
	}
}

func TestTheReferenceManifestPasses(t *testing.T) {
	require.NoError(t, readManifest(t, example+"../bridge-vxlan/deploy/cnikit.yaml").checkAgent())
}

func TestRBAC(t *testing.T) {
	allows := func(from, to string, r fakeapi.Request) bool {
		m, err := parseManifest(edited(t, "custom-agent.yaml", from, to))
		require.NoError(t, err)
		return m.allows(r)
	}

	nodes := fakeapi.Request{Verb: "list", Resource: "nodes"}
	assert.True(t, allows("", "", nodes))
	assert.True(t, allows("[nodes]", `["*"]`, nodes))
	for from, to := range map[string]string{
		"[nodes]": "[node]", "get, list": "get", "verbs:": "resourceNames: [a], verbs:",
		`[""], resources`:    "[core], resources",
		"ClusterRoleBinding": "RoleBinding", "kind: ClusterRole,": "kind: Role,", "Role, name: c": "Role, name: x",
		"Account, name: custom-agent, namespace: kube-system": "Account, name: custom-agent",
	} {
		assert.False(t, allows(from, to, nodes), to)
	}

	status := fakeapi.Request{Verb: "get", Resource: "nodes", Subresource: "status"}
	assert.False(t, allows("", "", status))
	assert.True(t, allows("[nodes]", "[nodes/status]", status))
	assert.True(t, allows("ClusterRoleBinding", "RoleBinding",
		fakeapi.Request{Verb: "list", Resource: "pods", Namespace: "default"}))
}

// A trial records failures instead of reporting them.
type trial struct {
	testing.TB
	mu       sync.Mutex
	failures string
}

func (t *trial) Error(args ...any) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.failures += fmt.Sprintln(args...)
}

func (t *trial) Errorf(format string, args ...any) { t.Error(fmt.Sprintf(format, args...)) }
func (t *trial) Fatalf(format string, args ...any) { t.Fatal(fmt.Sprintf(format, args...)) }

func (t *trial) Fatal(args ...any) {
	t.Error(args...)
	runtime.Goexit()
}

func TestTheAgentGetsOnlyWhatItsFilesGrant(t *testing.T) {
	testenv.Long(t)
	cnitest.Need(t, "bridge", "veth")
	const ended = "exited unexpectedly"
	for _, c := range []struct{ from, to, want string }{
		{"", "", "^$"},
		{"command: [/bin/custom-agent]", "", "^$"},
		{"[run, ", `[run, "-node=$(NODE_NAME)", `, "^$"},
		{"[nodes]", "[node]", `resources: \[nodes\], verbs: \[list\]`},
		{"port: 9700", "port: 9701", "connection refused"},
		{"/healthz", "/health", "404"},
		{"command: [/bin/", "command: [/", "is not in the image"},
		{"COPY bin/", "COPY ", "read Dockerfile"},
		{"spec.nodeName", "metadata.name", "NODE_NAME="},
		{"name: NODE_NAME", "name: NODE", ended},
		{"initContainers: null", "automountServiceAccountToken: false", ended},
		{"/run/routed, type: DirectoryOrCreate", "/run/routed, type: Directory", "a new node has no such"},
	} {
		t.Run(c.from, func(t *testing.T) {
			t.Parallel()
			dir, tried := t.TempDir(), &trial{TB: t}
			require.NoError(t, writeFiles(dir, map[string]string{
				"Dockerfile": edited(t, "Dockerfile", c.from, c.to), "a.yaml": edited(t, "custom-agent.yaml", c.from, c.to),
			}))

			done := make(chan struct{})
			go func() {
				defer close(done)
				cluster := New(tried, 1, dir+"/a.yaml", map[string]string{
					"bin/custom-agent": example, "bin/custom-agent-plugins": example + "cmd/custom-agent-plugins",
				})
				cluster.Start(cluster.Nodes[0])
			}()
			<-done

			tried.mu.Lock()
			defer tried.mu.Unlock()
			assert.Regexp(t, c.want, tried.failures)
		})
	}
}
