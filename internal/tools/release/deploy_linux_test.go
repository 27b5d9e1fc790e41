package main

import (
	"context"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/google/go-containerregistry/pkg/name"
	"github.com/google/go-containerregistry/pkg/v1/remote"
	"github.com/google/go-containerregistry/pkg/v1/validate"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// standIn is kubectl, helm and kind. It records its arguments, answers from variables, and fails for a call that
// matches FAIL. internal/test/e2e deploys with the real kubectl and helm.
const standIn = `#!/bin/sh
call="${0##*/} $*"
echo "$call" >>"${0%/*}/calls"
case $call in
$FAIL) echo "refused by the stand-in" >&2; exit 1 ;;
"kubectl cnikit "*) exit "${VERDICT:-0}" ;;
"kubectl config current-context") echo "$CONTEXT" ;;
*" get nodes "*) echo "$NODES" ;;
*" get daemonset kindnet "*) printf %s "$KINDNET" ;;
"helm status "*) echo "$RELEASE" ;;
*" get daemonset "*) echo "$DAEMONSET" ;;
*" get pods "*) echo "$PODS" ;;
*" cnikit-agent status -json") echo "$STATUS"; exit 1 ;;
*" logs "*) echo the log ;;
*" events "*) echo the events ;;
"kind get clusters") printf 'one\ntwo\n' ;;
"kind load image-archive "*) cp "$3" "${0%/*}/loaded.tar" ;;
esac
`

// withStandIns puts the stand-ins into PATH, with a complete rollout, and returns their directory.
func withStandIns(t *testing.T) string {
	tools := clone{t, t.TempDir()}
	for _, program := range []string{"kubectl", "helm", "kind"} {
		tools.write(program, standIn)
	}
	tools.write("calls", "") // a command may fail before it runs any of them

	t.Setenv("PATH", tools.root+":"+os.Getenv("PATH"))
	t.Setenv("KINDNET", "")
	t.Setenv("FAIL", "")
	t.Setenv("STATUS", "")
	t.Setenv("RELEASE", `{"version": 7}`)
	setProgress(t, "RollingUpdate", 20, 20)
	return tools.root
}

// withCluster returns a clone whose programs for clusters are stand-ins, and their directory.
func withCluster(t *testing.T, kubeContext, nodes string) (clone, string) {
	c, tools := newClone(t), withStandIns(t)
	c.write("scripts/helm.sh", "#!/bin/sh\necho "+tools+"/helm\n")
	t.Setenv("CONTEXT", kubeContext)
	t.Setenv("NODES", nodes)
	return c, tools
}

// changes returns the calls since the last look that change the cluster.
func changes(t *testing.T, tools string) (calls []string) {
	for call := range strings.Lines(read(t, tools, "calls")) {
		if !regexp.MustCompile(` get | config | status | wait |--dry-run`).MatchString(call) {
			calls = append(calls, strings.TrimSpace(call))
		}
	}
	require.NoError(t, os.Truncate(filepath.Join(tools, "calls"), 0))
	return calls
}

func tagOf(t *testing.T, helmCall string) string {
	match := regexp.MustCompile(`image\.tag=(dev-[0-9a-f]{12}),`).FindStringSubmatch(helmCall)
	require.NotNil(t, match, helmCall)
	return match[1]
}

// pullPlatforms checks all digests of an image in a registry, and returns its architectures.
func pullPlatforms(t *testing.T, image string) (archs []string) {
	t.Helper()
	ref, err := name.ParseReference(image)
	require.NoError(t, err)
	index, err := remote.Index(ref)
	require.NoError(t, err)
	list, err := index.IndexManifest()
	require.NoError(t, err)
	require.NoError(t, validate.Index(index)) // it also requires gzip
	for _, m := range list.Manifests {
		platform, err := index.Image(m.Digest)
		require.NoError(t, err)
		files := filesOf(t, platform)
		require.NotEmpty(t, files["bin/cnikit-agent"].content)
		require.Equal(t, read(t, repository, "LICENSE"), string(files["licenses/LICENSE"].content))
		config, err := platform.ConfigFile()
		require.NoError(t, err)
		require.Regexp(t, `^v0\.`, config.Config.Labels["org.opencontainers.image.version"])
		archs = append(archs, m.Platform.Architecture)
	}
	return archs
}

func TestDeployPushes(t *testing.T) {
	c, tools := withCluster(t, "production", "arm64 amd64 arm64")
	registry := startRegistry(t) + "/team"
	c.must("deploy", "-registry", registry, "-namespace=net", "-values=mine.yaml", "--", "--set", "gc=true")
	calls := changes(t, tools)
	tag := tagOf(t, calls[0])
	require.Equal(t, []string{
		"helm upgrade --install cnikit " + chartDir + " --kube-context production --namespace net --create-namespace " +
			"--set-string image.repository=" + registry + "/cnikit,image.tag=" + tag +
			",image.digest= --values mine.yaml --reset-values --server-side=false --set gc=true",
		"kubectl cnikit test --context production -n net --copy-pull-secrets",
	}, calls)
	require.Equal(t, []string{"amd64", "arm64"}, pullPlatforms(t, registry+"/cnikit:"+tag))
}

func TestDeployLoadsIntoKind(t *testing.T) {
	c, tools := withCluster(t, "kind-two", "amd64 amd64")
	c.must("deploy", "-skip-test=yes")
	require.NoFileExists(t, filepath.Join(c.root, "bin/kubectl-cnikit"))
	calls := changes(t, tools)
	require.Len(t, calls, 2)
	require.Regexp(t, `^kind load image-archive \S+ --name two$`, calls[0])
	require.Contains(t, calls[1], "image.repository=localhost/cnikit,")
	require.Contains(t, calls[1], " --reset-then-reuse-values --set-json=uninstall=false ")
	first := tagOf(t, calls[1])
	require.Contains(t, execute(t, tools, "tar", "-xOf", "loaded.tar", "index.json"),
		`"io.containerd.image.name":"localhost/cnikit:`+first+`"`)

	c.must("deploy", "--", "-f", "mine.yaml", "--force-conflicts")
	calls = changes(t, tools)
	require.Equal(t, first, tagOf(t, calls[1]), "the same programs must not restart the agents")
	require.Contains(t, calls[1], " --reset-values --server-side=true ")

	c.write("examples/bridge-vxlan/cnikit-agent/main.go", program+"func init() { println() }\n")
	c.must("deploy")
	require.NotEqual(t, first, tagOf(t, changes(t, tools)[1]), "a node does not replace a tag that it has")

	t.Setenv("FAIL", "helm status *")
	_, err := c.run("deploy")
	require.ErrorContains(t, err, "helm status")
}

// slowHelm needs a moment after an interrupt to mark the release as failed.
const slowHelm = `#!/bin/sh
case "$*" in status* | *--dry-run*) exit ;; esac
trap 'kill $!; sleep 0.2; echo failed >"${0%/*}/state"; exit 1' INT
sleep 60 &
echo pending >"${0%/*}/state"
wait
`

func TestAnInterruptLetsHelmFinish(t *testing.T) {
	c, tools := withCluster(t, "kind-one", "amd64")
	clone{t, tools}.write("helm", slowHelm)

	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	done := make(chan error, 1)
	go func() { done <- run(ctx, c.root, []string{"deploy", "-skip-test=yes"}, t.Output(), t.Output()) }()
	require.EventuallyWithT(t, func(c *assert.CollectT) { assert.FileExists(c, tools+"/state") },
		10*time.Minute, 10*time.Millisecond)

	interrupt()
	require.ErrorContains(t, <-done, "helm upgrade")
	require.Equal(t, "failed\n", read(t, tools, "state"))
}

func TestDeployGivesTheCommandThatClearsAPendingRelease(t *testing.T) {
	c, tools := withCluster(t, "kind-one", "amd64")
	t.Setenv("FAIL", "helm upgrade *")
	_, err := c.run("deploy")
	require.NotContains(t, err.Error(), "rollback")

	t.Setenv("RELEASE", `{"version": 7, "info": {"status": "pending-upgrade"}}`)
	_, err = c.run("deploy")
	require.ErrorContains(t, err, "refused by the stand-in\nRevision 7 is pending-upgrade.")
	require.ErrorContains(t, err, "  "+tools+"/helm --kube-context kind-one -n kube-system rollback cnikit 7 ")
	require.Empty(t, changes(t, tools))
}

func TestDeployRefusesBeforeItChangesTheCluster(t *testing.T) {
	c, tools := withCluster(t, "kind-one", "amd64")
	for name, test := range map[string]struct{ variable, value, flag, want string }{
		"without a context": {variable: "FAIL", value: "kubectl config *", want: "set KUBECONFIG"},
		"not kind":          {variable: "CONTEXT", value: "production", want: `"production" is not a kind cluster`},
		"kind elsewhere":    {variable: "CONTEXT", value: "kind-three", want: `does not list the cluster "three"`},
		"kind fails":        {variable: "FAIL", value: "kind *", want: "install kind, or name a registry"},
		"kindnet":           {variable: "KINDNET", value: "daemonset.apps/kindnet", want: "disableDefaultCNI: true"},
		"cluster is away":   {variable: "FAIL", value: "* get nodes *", want: "refused by the stand-in"},
		"bad values":        {variable: "FAIL", value: "helm *", want: "refused by the stand-in"},
		"bad version":       {flag: "-version=1", want: `VERSION="1"`},
		"bad architecture":  {flag: "-arch=amd64,", want: `ARCH="amd64,"`},
		"bad switch":        {flag: "-skip-test=maybe", want: "set SKIP_TEST to yes or no"},
		"missing programs":  {flag: "-programs=absent", want: "PROGRAMS=absent"},
	} {
		t.Run(name, func(t *testing.T) {
			args := []string{"deploy"}
			if test.flag != "" {
				args = append(args, test.flag)
			} else {
				t.Setenv(test.variable, test.value)
			}
			_, err := clone{t, c.root}.run(args...)
			require.ErrorContains(t, err, test.want)
			require.Empty(t, changes(t, tools))
		})
	}
}
