package main

import (
	"cmp"
	"path"
	"slices"
	"strings"
)

// An agent cannot see what the container runtime does with its files. When the two disagree, the only evidence is the
// runtime's message in the Node's condition, or in a pod's Event.

// notReadyFix returns the fix for a Node that is not ready.
func (n *node) notReadyFix() string {
	message := strings.ToLower(n.condition().Message)
	lacksConflist := strings.Contains(message, "cni plugin not initialized") || // containerd
		strings.Contains(message, "no cni configuration file") // CRI-O

	switch {
	case !strings.Contains(message, "networkready=false"):
		return "the kubelet reports no network problem; check the machine, its container runtime and the kubelet's log"
	case lacksConflist && n.agentReady():
		runtime, _, _ := strings.Cut(n.object.Status.NodeInfo.ContainerRuntimeVersion, ":")
		return "the agent has written the conflist, but the runtime has not loaded it; if this lasts, restart " +
			cmp.Or(runtime, "the runtime") + " on the node, because it stops watching a directory that was deleted; " +
			"if it reads another directory, set the Helm value directories.conflists"
	}
	return cmp.Or(n.pluginDirectoryFix(n.condition().Message),
		"see "+repoURL+"docs/run/troubleshooting.md#a-node-is-not-ready")
}

// pluginDirectoryFix returns the Helm value to set if a message shows that the runtime looks for plugins only in
// directories that the agent does not mount, and otherwise "".
func (n *node) pluginDirectoryFix(message string) string {
	// libcni says: failed to find plugin "loopback" in path [/usr/lib/cni]
	_, rest, _ := strings.Cut(message, "failed to find plugin ")
	_, rest, _ = strings.Cut(rest, " in path [")
	list, _, _ := strings.Cut(rest, "]")
	dirs := strings.Fields(list)
	if len(dirs) == 0 || !n.agentReady() || slices.ContainsFunc(dirs, n.agentMounts) {
		return ""
	}

	value := "directories.plugins: " + dirs[0]
	if slices.Contains(dirs, "/usr/lib/cni") {
		value = "distribution: debian"
	}
	return "the agent installs the plugins where the runtime does not look; set the Helm value " + value +
		", or if only some nodes differ, correct their runtime's configuration"
}

func (n *node) agentMounts(dir string) bool {
	for _, volume := range n.pod.Spec.Volumes {
		if volume.HostPath != nil && path.Clean(volume.HostPath.Path) == path.Clean(dir) {
			return true
		}
	}
	return false
}
