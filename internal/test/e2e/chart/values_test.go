package chart

import (
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Images differ in their defaults for these flags.
func TestTheChartLeavesNoProtectionToTheImage(t *testing.T) {
	t.Parallel()
	s := newTools(t)
	shared := regexp.MustCompile(`^-(network-policy(-own-node|-cluster|-publish)?|accept-forward|(keep-)?plugin)(=|$)`)

	for values, want := range map[string]string{
		"networkPolicy=true": "-network-policy -network-policy-own-node -network-policy-cluster " +
			"-accept-forward -plugin=auto -keep-plugin -network-policy-publish",
		"networkPolicy=false": "-network-policy=false -network-policy-own-node=false -network-policy-cluster=false " +
			"-accept-forward -plugin=auto -keep-plugin -network-policy-publish=false",
		"clusterNetworkPolicy=false,acceptForward=false,keepPlugin=false": "-network-policy -network-policy-own-node " +
			"-network-policy-cluster=false -accept-forward=false -plugin=bridge -keep-plugin=false -network-policy-publish",
	} {
		args := slices.DeleteFunc(s.pod(values).Containers[0].Args, func(arg string) bool { return !shared.MatchString(arg) })
		require.Equal(t, want, strings.Join(args, " "), values)
	}
}

func TestOnlySendingWithWireGuardNeedsPodRanges(t *testing.T) {
	t.Parallel()
	s := newTools(t)

	const flag = "-wireguard-pod-ranges=10.244.0.0/16"
	for _, values := range []string{"podRanges={10.244.0.0/16}", "backend=wireguard,extraArgs={" + flag + "}"} {
		require.Contains(t, s.pod(values).Containers[0].Args, flag)
	}

	require.Contains(t, s.template("--set=alsoReceive=wireguard"), "DaemonSet/cnikit")
	require.Contains(t, s.template("--set=backend=wireguard,uninstall=true"), "DaemonSet/cnikit-uninstall")
}

// valuesOf returns the values of a key at any depth.
func valuesOf(key string, tree any) (found []any) {
	switch tree := tree.(type) {
	case map[string]any:
		for k, v := range tree {
			if k == key {
				found = append(found, v)
			}
			found = append(found, valuesOf(key, v)...)
		}
	case []any:
		for _, v := range tree {
			found = append(found, valuesOf(key, v)...)
		}
	}
	return found
}

func TestNamesThatLookLikeOtherTypesStayText(t *testing.T) {
	t.Parallel()
	s := newTools(t)

	for _, name := range []string{"2024", "no", "1e3", "null", "0x1f"} {
		for _, values := range []string{
			"--set=podMonitor.enabled=true,prometheusRule.enabled=true,conflistTemplate=x", "--set=uninstall=true",
		} {
			all := s.decode(s.output(exec.CommandContext(t.Context(), s.helmPath, "template", "cnikit", s.chart,
				everyComponent, values, "--namespace="+name, "--set-string=priorityClassName="+name)))

			var found []any
			for key, o := range all {
				if !strings.HasPrefix(key, "CustomResourceDefinition/") {
					found = slices.Concat(found, valuesOf("namespace", o), valuesOf("priorityClassName", o))
				}
			}
			require.Equal(t, []any{name}, slices.Compact(found), values)
		}
	}
}

func TestImagesAndDirectoriesMayContainYAMLSyntax(t *testing.T) {
	t.Parallel()
	s := newTools(t)

	const repository = "[2001:db8::1]:5000/cnikit"
	dir := "/" + strings.Repeat("a long name: with #spaces ", 5) + "/dir"
	flags := []string{"--set=gc=true,gcContainerd=true", "--set-string=image.repository=" + repository + ",image.tag=1"}
	names := []string{"conflists", "plugins", "namespaces", "keys", "containerd"}
	for _, name := range names {
		flags = append(flags, "--set-string=directories."+name+"="+dir)
	}

	ds := s.daemonSet(s.template(flags...), "cnikit")
	require.Equal(t, repository+":1", ds.Spec.Template.Spec.Containers[0].Image)
	require.Subset(t, hostPaths(ds), map[string]string{
		"conflists": dir, "plugins": dir, "namespaces": dir, "keys": dir, "runtime": dir,
	})
}
