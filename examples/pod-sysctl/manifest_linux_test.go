package main

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"sigs.k8s.io/yaml"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
)

// podSpec has the fields of the installer's pod that the tests read.
type podSpec struct {
	ServiceAccountName           string
	AutomountServiceAccountToken *bool

	HostNetwork bool
	Tolerations []map[string]any
	Containers  []struct {
		Args            []string
		ReadinessProbe  struct{ Exec struct{ Command []string } }
		SecurityContext struct {
			SELinuxOptions struct{ Type string }
			Capabilities   struct{ Add []string }
		}
		VolumeMounts []struct{ Name, MountPath string }
	}
	Volumes []struct {
		Name     string
		HostPath struct{ Path string }
	}
}

// An object is a document of the manifest.
type object struct {
	Kind     string
	Metadata struct{ Name string }
	Spec     struct{ Template struct{ Spec podSpec } }
	Rules    []struct{ Resources, ResourceNames []string }
}

// readObjects returns the manifest's objects of some kinds.
func readObjects(t *testing.T, kinds ...string) (objects []object) {
	t.Helper()
	text, err := os.ReadFile("pod-sysctl.yaml")
	require.NoError(t, err)

	for document := range strings.SplitSeq(string(text), "\n---") {
		var o object
		require.NoError(t, yaml.Unmarshal([]byte(document), &o))
		if slices.Contains(kinds, o.Kind) {
			objects = append(objects, o)
		}
	}
	return objects
}

func readDaemonSet(t *testing.T) object {
	t.Helper()
	found := readObjects(t, "DaemonSet")
	require.Len(t, found, 1, "the manifest needs exactly one DaemonSet")
	return found[0]
}

func readManifest(t *testing.T) podSpec { return readDaemonSet(t).Spec.Template.Spec }

func TestManifestGivesTheInstallerWhatItNeeds(t *testing.T) {
	pod := readManifest(t)
	require.True(t, pod.HostNetwork, "without hostNetwork, a broken plugin blocks its own repair")
	require.Contains(t, pod.Tolerations, map[string]any{"operator": "Exists"},
		"unless it tolerates all taints, pods on some nodes start without the plugin")
	require.Equal(t, []string{plugin().Type, "ready"}, pod.Containers[0].ReadinessProbe.Exec.Command)
	require.Equal(t, "spc_t", pod.Containers[0].SecurityContext.SELinuxOptions.Type,
		"with SELinux, other types may not write to the node's directories")
	require.Contains(t, pod.Containers[0].SecurityContext.Capabilities.Add, "DAC_OVERRIDE",
		"another user may own the node's directories, as with Kubespray")

	onNode := map[string]string{}
	for _, mount := range pod.Containers[0].VolumeMounts {
		for _, volume := range pod.Volumes {
			if volume.Name == mount.Name {
				onNode[mount.MountPath] = volume.HostPath.Path
			}
		}
	}
	require.Subset(t, onNode, map[string]string{
		"/etc/cni/net.d": "/etc/cni/net.d", "/opt/cni/bin": "/opt/cni/bin", "/run": "",
	}, "for other directories, set CONF_DIR and BIN_DIR in the Makefile")
}

// readsItsPod reports whether the plugin uses the Kubernetes API, and so needs credentials.
func readsItsPod(t *testing.T) bool {
	imports, err := exec.CommandContext(t.Context(), "go", "list", "-buildvcs=false", "-deps", ".").Output()
	require.NoError(t, err)
	return slices.Contains(strings.Fields(string(imports)), "github.com/cnikit/cnikit/cni/kubepod")
}

// The other tests would not notice missing credentials, because they give the plugin a fake Pod.
func TestInstallerKeepsCredentialsIfThePluginNeedsThem(t *testing.T) {
	flags, err := exec.CommandContext(t.Context(), cnitest.Build(t, "."), "install", "-h").CombinedOutput()
	require.NoError(t, err, "%s", flags)
	require.Equal(t, readsItsPod(t), strings.Contains(string(flags), "-token-lifetime"),
		"a plugin that reads its Pod must call kubepod.Main instead of dropin.Main")
}

// permittedNames returns the objects of a resource that the manifest's roles cover, with "*" for all.
func permittedNames(t *testing.T, resource string) (names []string) {
	for _, role := range readObjects(t, "Role", "ClusterRole") {
		for _, rule := range role.Rules {
			if !slices.Contains(rule.Resources, resource) && !slices.Contains(rule.Resources, "*") {
				continue
			}
			if len(rule.ResourceNames) == 0 {
				return []string{"*"}
			}
			names = append(names, rule.ResourceNames...)
		}
	}
	return names
}

func TestManifestGrantsOnlyWhatTheCredentialsNeed(t *testing.T) {
	var accounts, daemonSets []string
	if readsItsPod(t) {
		accounts = []string{plugin().Type + "-reader"}
		daemonSets = []string{readDaemonSet(t).Metadata.Name}
		require.NotEmpty(t, readObjects(t, "RoleBinding"), `add the accounts and roles from cnikit's guide "Read the Pod"`)

		pod := readManifest(t)
		require.NotEmpty(t, pod.ServiceAccountName, "set serviceAccountName to the installer's account")
		require.NotEqual(t, new(bool), pod.AutomountServiceAccountToken, "remove automountServiceAccountToken: false")
	}

	require.Equal(t, accounts, permittedNames(t, "serviceaccounts/token"),
		"every node can get these accounts' tokens, so resourceNames must list exactly the plugin's")
	require.Equal(t, daemonSets, permittedNames(t, "daemonsets"),
		"the installer reads its DaemonSet to tell a deletion from a rollout, so resourceNames must list it")
}

// This runs the installer with the manifest's arguments in a temporary directory, without root.
func TestManifestInstallsThePlugin(t *testing.T) {
	dir := t.TempDir()
	conflist := filepath.Join(dir, "10-pods.conflist")
	const network = `{"cniVersion": "1.0.0", "name": "pod_network", "plugins": [{"type": "bridge"}]}`
	require.NoError(t, os.WriteFile(conflist, []byte(network), 0o600))
	require.NoError(t, os.WriteFile(filepath.Join(dir, "bridge"), nil, 0o600))

	args := append(readManifest(t).Containers[0].Args, "-conf-dir", dir, "-bin-dir", dir, "-status-file", dir+"/.status")
	installer := exec.CommandContext(t.Context(), cnitest.Build(t, "."), args...)
	installer.Env = target(t, conf).Env
	installer.Stderr = t.Output()
	require.NoError(t, installer.Start())
	exited := make(chan error, 1)
	go func() { exited <- installer.Wait() }()
	t.Cleanup(func() { t.Log("the installer has stopped:", <-exited) })

	require.Eventually(t, func() bool {
		list, err := chain.Load(conflist)
		return len(exited) > 0 || (err == nil && len(list.Plugins) == 2)
	}, time.Minute, 20*time.Millisecond, "the installer wrote no drop-in")
	require.Empty(t, exited, "the installer has exited")
	require.FileExists(t, filepath.Join(dir, plugin().Type))
}

// Some mistakes pass validation, and only a kernel rejects them.
func TestManifestHasAWorkingConfiguration(t *testing.T) {
	cnitest.Need(t)
	args := readManifest(t).Containers[0].Args
	keys := map[string]any{"name": "net", "type": plugin().Type}
	require.NoError(t, json.Unmarshal([]byte(args[slices.Index(args, "-config")+1]), &keys))

	// The pod network chooses the version. Many flannel and Calico clusters have 0.3.1.
	for _, version := range []string{"0.3.1", "0.4.0", "1.0.0", "1.1.0"} {
		keys["cniVersion"] = version
		config, err := json.Marshal(keys)
		require.NoError(t, err)

		_, err = cnitest.NewLifecycle(t, target(t, string(config))).Run()
		require.NoError(t, err, version)
	}
}
