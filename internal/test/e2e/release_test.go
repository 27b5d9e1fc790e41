package e2e

import (
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// candidate is also the version of scripts/reproduce.sh, so that both share the build cache.
const candidate = "v0.1.0-soak"

// An installer has the commands for kubectl or for Helm.
type installer struct {
	name                             string
	install, test, upgrade, rollBack string // from the release notes
	installEarlier, uninstall        string
}

// TestRelease releases the last commit to servers on loopback. It then runs the commands of the release notes in an
// empty directory, without Go, make or git.
func TestRelease(t *testing.T) {
	testenv.Soak(t, "release")
	requireMachine(t)
	s := startWithoutImage(t, cluster.Options{
		Nodes: nodes(), Proxy: cluster.ProxyNFTables, DNS: true, DualStack: true, NodeGrace: 5 * time.Minute,
	})
	o := s.newOperator(t, root)
	o.vars["TOOLS"] = o.tools
	o.shell(t, `ln -s "${CNIKIT_HELM:-$(scripts/helm.sh)}" "$TOOLS/helm"
		ln -s $(command -v curl tar gzip grep sed mkdir cat) "$TOOLS"`)

	o.startRegistry(t)
	o.vars["OLD"] = filepath.Join(o.pushLastRelease(t), "examples/bridge-vxlan/deploy")
	notes := o.serveCandidate(t)
	o.dir = t.TempDir()
	o.vars["PATH"] = o.tools

	t.Run("unpack", o.unpackCandidate)
	for _, with := range o.installers(t, notes) {
		// After a failure, the next scenario would find its remains.
		require.True(t, t.Run("install with "+with.name, func(t *testing.T) { o.installCandidate(t, with) }))
		require.True(t, t.Run("upgrade with "+with.name, func(t *testing.T) { o.upgradeToCandidate(t, with) }))
	}
}

// serveCandidate takes the steps of the release workflow, and returns the notes.
func (o *operator) serveCandidate(t *testing.T) string {
	clone := t.TempDir()
	files := http.FileServer(http.Dir(filepath.Join(clone, "dist")))
	server := httptest.NewServer(http.StripPrefix("/releases/download/"+candidate, files))
	t.Cleanup(server.Close)

	o.vars["CLONE"], o.vars["VERSION"] = clone, candidate
	o.vars["FILES"] = server.URL + "/releases/download/" + candidate
	o.vars["CHART"] = o.vars["FILES"] + "/cnikit-" + strings.TrimPrefix(candidate, "v") + ".tgz"
	o.shell(t, `git clone -q . "$CLONE"
		cd "$CLONE"
		make release
		release push "dist/cnikit-image-$VERSION.tar" "$REGISTRY/cnikit:$VERSION"
		helm push --plain-http "dist/cnikit-${VERSION#v}.tgz" "oci://$REGISTRY/charts"
		helm show chart --plain-http "oci://$REGISTRY/charts/cnikit" --version "${VERSION#v}"`)
	return o.shell(t, `scripts/notes.sh "$VERSION" `+server.URL+` "$REGISTRY"`)
}

// unpackCandidate checks that the manual's commands find their files and programs in the release.
func (o *operator) unpackCandidate(t *testing.T) {
	script := `cd "$CLONE/dist"` + "\n" +
		blockWith(t, "run/install.md", "tar -xzf") +
		blockWith(t, "run/troubleshooting.md", "tar -xzf") +
		o.blocks["kustomization"].text + `
		kubectl kustomize site
		helm template cnikit "$CHART" -f "$DEPLOY/from-flannel.yaml"
		kubectl cnikit version
		test -x bin/node/cnikit-ptp
		bin/node/cnikit-agent version`
	require.Contains(t, o.shell(t, strings.ReplaceAll(script, "amd64", runtime.GOARCH)), "cnikit-agent "+candidate)
}

func (o *operator) installers(t *testing.T, notes string) []installer {
	var blocks []string
	for _, m := range regexp.MustCompile(`(?s)~~~sh\n(.*?)~~~`).FindAllStringSubmatch(notes, -1) {
		blocks = append(blocks, strings.ReplaceAll(m[1], "amd64", runtime.GOARCH))
	}
	require.Len(t, blocks, 7, notes)

	withoutClone := strings.NewReplacer("-k site", "-f cnikit.yaml", "$DEPLOY/", "")
	byManifest := o.blocks["clean nodes by manifest"].text + o.blocks["uninstall by manifest"].text
	byChart := o.blocks["clean nodes"].text + o.blocks["uninstall"].text

	return []installer{{
		name: "kubectl", install: blocks[0], test: blocks[2], upgrade: blocks[3], rollBack: blocks[5],
		installEarlier: `sed "s|localhost/cnikit:dev|$IMAGE|" "$OLD/cnikit.yaml" | kubectl apply -f -`,
		uninstall:      `curl -fsSL -O "$FILES/cnikit.yaml" -O "$FILES/uninstall.yaml"` + "\n" + withoutClone.Replace(byManifest),
	}, {
		name: "helm", install: blocks[1], test: blocks[2], upgrade: blocks[4], rollBack: blocks[6],
		installEarlier: `helm install cnikit "$OLD/chart" -n kube-system \
			--set-string "image.repository=${IMAGE%:*},image.tag=${IMAGE##*:}"`,
		uninstall: byChart,
	}}
}

func (o *operator) installCandidate(t *testing.T, with installer) {
	o.shell(t, with.install)
	o.requireCandidate(t, with)
	o.removeCandidate(t, with)
}

func (o *operator) upgradeToCandidate(t *testing.T, with installer) {
	o.shell(t, with.installEarlier)
	o.settled(t)
	earlier := o.container(t)
	pods := o.runPods(t, "steady", o.nodes...)
	requireAllPairs(t, pods...)

	requireUntouched(t, pods[0], pods[1], func() {
		o.shell(t, with.upgrade)
		o.requireCandidate(t, with)

		o.shell(t, with.rollBack)
		require.JSONEq(t, earlier, o.container(t))
		require.Contains(t, o.shell(t, with.test), "all probes passed")
	})
	requireAllPairs(t, pods...)
	o.removeCandidate(t, with)
}

// requireCandidate checks that the agents have the candidate's version, and that their network passes every probe.
func (o *operator) requireCandidate(t *testing.T, with installer) {
	out := o.shell(t, with.test)
	t.Log(out)
	require.Regexp(t, "Version: +cnikit-agent "+candidate, out)
	require.Contains(t, out, "all probes passed. Not tested: policy.")
}

// removeCandidate cleans the nodes as the manual says.
func (o *operator) removeCandidate(t *testing.T, with installer) {
	o.awaitNoTestNamespace(t)
	o.run(t, "drain")
	o.shell(t, with.uninstall)
	o.requireRemoved(t)
}
