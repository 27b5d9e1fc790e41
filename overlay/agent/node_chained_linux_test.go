package agent_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// newChainedRig returns a node with the reference plugins, and a template that may name them and cnikit-notices.
func newChainedRig(t *testing.T, template string) *gateRig {
	const from = "github.com/containernetworking/plugins/plugins/"
	r, image := newGateRig(t), imageDir(t)
	reference := testenv.Peers(t, from+"main/bridge", from+"main/ptp", from+"ipam/host-local")
	require.NoError(t, os.MkdirAll(r.path("bin"), 0o755))
	for _, name := range []string{"bridge", "ptp", "host-local"} {
		require.NoError(t, os.Symlink(filepath.Join(reference, name), r.path("bin", name)))
	}

	require.NoError(t, os.Symlink("cnikit-bridge", filepath.Join(image, "cnikit-notices")))
	r.put(t, "template", template)
	r.extra = []string{"-conflist-template", r.path("template"), "-executables", image}
	return r
}

func referenceBridgeTemplate(t *testing.T) string {
	_, template, _ := strings.Cut(readText(t, example+"deploy/reference-bridge.yaml"), "conflist.template: |\n")
	return template
}

// The API server never has the IPs of the pods, as before the kubelet's report.
func TestPoliciesProtectThePodsOfReferencePlugins(t *testing.T) {
	long(t)
	const ptp = `{"cniVersion": "0.4.0", "name": "cnikit", "plugins": [{"type": "ptp", "ipam": {"type": "host-local",
		"dataDir": {{json .DataDir}}, "ranges": [[{"subnet": "10.244.1.0/24"}], [{"subnet": "fd00:1::/64"}]],
		"routes": [{"dst": "0.0.0.0/0"}, {"dst": "::/0"}]}}, {"type": "cnikit-notices", "agent": {"wait": "1s"}}]}`
	for kind, template := range map[string]string{"bridge": referenceBridgeTemplate(t), "ptp": ptp} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			r := newChainedRig(t, template)
			r.runWithPolicies()

			free, web, db := r.add("free/free"), r.add("shop/web"), r.add("shop/db")
			free.requireCutOff(t, db.ips[0], "directly after the ADD")
			free.reach(t, web.ips[0])
			web.reach(t, db.ips[0])
			web.reach(t, db.ips[1])
			sources := map[string]string{"bridge": "bridge", "ptp": "inet"}[kind] + " cnikit_sources_cnikit"
			r.awaitOutput(t, "nft list table "+sources, `" . `+free.ips[0].String(), 1) // its link admits only this IP
			warnings := r.awaitStatus(t, policiesHold).warnings()
			require.False(t, finding{Code: codes.PluginWithoutNotices}.in(warnings))
			require.False(t, finding{Code: codes.UnmarkedLinks, Subject: kind, Text: []string{"NetworkPolicies"}}.in(warnings))

			r.kill(t)
			require.NoError(t, errors.Join(r.runtimeStatus(t), web.del(t)))
			reuser := r.add("free/reuser")
			require.Equal(t, web.ips, reuser.ips)
			reuser.reach(t, free.ips[0])
			reuser.requireCutOff(t, db.ips[0], "with the address of an allowed pod")
			reuser.requireCutOff(t, db.ips[1], "with the address of an allowed pod")
			r.requireWaits("shop/web", "protects the namespace shop")
			require.Len(t, r.leases(t), 6, "the runtime has deleted the pod that waits")

			r.run() // without policies, the plugin has nothing to do
			r.awaitConflistWithout(t, `"socket"`)
			r.awaitStatus(t, isReady)
			r.stop(t)
			late := r.add("shop/late")
			require.NoError(t, errors.Join(free.del(t), db.del(t), reuser.del(t), late.del(t)))
			r.uninstall(t, exitOK, "-bridge=") // the reference plugin has created it
			require.NoFileExists(t, r.path("bin", "cnikit-notices"))
		})
	}
}

func TestAPluginWithoutNoticesIsReported(t *testing.T) {
	long(t)
	r := newChainedRig(t, `{"cniVersion": "1.0.0", "name": "cnikit", "plugins": [{"type": "bridge", "isGateway": true,
		"ipam": {"type": "host-local", "dataDir": {{json .DataDir}}, "subnet": "10.244.1.0/24"}}]}`)
	r.run("-network-policy")
	r.awaitFinding(t, finding{Code: codes.PluginWithoutNotices, Text: []string{`{"type": "cnikit-notices"}`}})
}
