package e2e

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// pushRelease pushes the image of a released commit and sets IMAGE. It returns the tree of the commit.
func (o *operator) pushRelease(t *testing.T, commit string) string {
	tree := checkOut(t, commit)
	o.vars["IMAGE"] = o.vars["REGISTRY"] + "/cnikit:" + commit
	o.vars["FILE"] = imageOf(t, tree, "-ref", o.vars["IMAGE"])
	o.shell(t, `release push "$FILE" "$IMAGE"`)
	return tree
}

// upgradeManifest follows the steps of an upgrade, and returns the difference that the operator reads.
func (o *operator) upgradeManifest(t *testing.T) (difference string) {
	o.run(t, "save")
	o.vars["IMAGE"] = find(t, `with the image (\S+)`, o.run(t, "push image"))
	o.run(t, "kustomization")
	difference = o.run(t, "diff")
	o.applyAgain(t)
	return difference
}

// applyAgain applies the kustomization, and checks that the agents have its image, component and patch.
func (o *operator) applyAgain(t *testing.T) {
	o.run(t, "apply")
	require.Equal(t, o.vars["IMAGE"], o.agents(t, "image"))
	require.Regexp(t, `"-network-policy-own-node".*"-events","-keep-source=[^"]*"\]`, o.agents(t, "args"))
}

// goBack returns to the saved manifest, whose agents had the given container.
func (o *operator) goBack(t *testing.T, container string) {
	o.run(t, "prepare")
	o.run(t, "go back")
	require.JSONEq(t, container, o.container(t))
}

func (o *operator) container(t *testing.T) string {
	return o.shell(t, "kubectl -n kube-system get daemonset cnikit -o jsonpath='{.spec.template.spec.containers[0]}'")
}

// testSecondRelease begins with the manifest of that release, with a component and a patch. A policy exists, so that
// the new agents write tables that the old ones do not know.
func (o *operator) testSecondRelease(t *testing.T) {
	clone := o.dir
	o.dir = o.pushRelease(t, secondRelease)
	o.run(t, "kustomization")
	o.run(t, "apply")
	o.dir = clone
	o.settled(t)
	policy := object(t, `{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy,
  metadata: {name: own, namespace: default}, spec: {podSelector: {}, ingress: [{from: [{podSelector: {}}]}]}}`)
	pods := o.runPods(t, "steady", o.nodes...)
	o.apply(t, policy)
	defer o.remove(t, policy)
	requireAllPairs(t, pods...)
	released := o.container(t)
	tables := func() string { return shellOn(t, o.nodes[0], "nft list tables") }

	requireUntouched(t, pods[0], pods[1], func() {
		require.NotRegexp(t, `(?m)^- +- -`, o.upgradeManifest(t), "the upgrade drops a flag")
		require.Contains(t, tables(), "cnikit_sources_cnikit")
		o.goBack(t, released)
		require.NotContains(t, tables(), "cnikit_sources_cnikit")
		o.applyAgain(t)

		o.write(t, "values.yaml")
		o.run(t, "change to helm")
		require.Contains(t, o.agents(t, "args"), "-advertise")
		o.shell(t, "make deploy HELMFLAGS='--set advertise=false,networkPolicy=false'") // Helm owns role and flags
		require.NotContains(t, o.agents(t, "args"), "-advertise")
		o.run(t, "stop advertising")
		require.NotContains(t, o.shell(t, "kubectl get nodes -o jsonpath='{..annotations}'"), "cnikit.io/tunnel")
	})
	requireAllPairs(t, pods...)
	o.run(t, "drain")
	o.removeWithHelm(t)
}

// testFirstRelease begins with the plain manifest of that release, whose probes have another handler.
func (o *operator) testFirstRelease(t *testing.T) {
	o.vars["OLD"] = o.pushRelease(t, firstRelease)
	o.shell(t, `sed "s|localhost/cnikit:dev|$IMAGE|" "$OLD/examples/bridge-vxlan/deploy/cnikit.yaml" |
		kubectl apply -f -`)
	o.settled(t)
	pods := o.runPods(t, "steady", o.nodes...)
	requireAllPairs(t, pods...)
	released := o.container(t)

	requireUntouched(t, pods[0], pods[1], func() {
		o.upgradeManifest(t)
		o.goBack(t, released)
		for _, n := range o.nodes {
			o.runOn(t, "remove unreachable routes", n, ".")
			o.runOn(t, "after the first version", n, ".")
			require.NotContains(t, shellOn(t, n, "nft list tables"), "cnikit")
		}
		o.applyAgain(t)
		// The pages advise against it, but the next apply must still work.
		o.shell(t, "kubectl -n kube-system rollout undo daemonset cnikit")
		o.settled(t)
		o.applyAgain(t)
	})
	requireAllPairs(t, pods...)
	for _, n := range o.nodes {
		o.runOn(t, "load image", n, ".")
	}
	o.run(t, "drain")
	o.run(t, "clean nodes by manifest")
	o.run(t, "uninstall by manifest")
	o.requireRemoved(t)
}
