package names

import (
	"cmp"
	"path/filepath"
)

// DataDir is the default directory of the leases, and of a node agent's files that must survive a reboot.
const DataDir = "/var/lib/cni/networks"

// AgentDir returns the directory that a node agent shares with its plugins. It is next to the leases, which survive a
// reboot and have the same path for both. It cannot collide with them, because a network name never begins with a dot.
func AgentDir(dataDir, network string) string {
	return filepath.Join(cmp.Or(dataDir, DataDir), ".cnikit-agent", network)
}

// AgentSocket returns the path of the socket on which a node agent serves its plugins.
func AgentSocket(dataDir, network string) string {
	return filepath.Join(AgentDir(dataDir, network), "agent.sock")
}

// StatusFile returns the default path of a node agent's status file.
func StatusFile(network string) string { return "/run/" + network + "/status.json" }

// SocketLink returns the path of a symbolic link to [AgentSocket]. The flags that move the socket don't move the
// status file, so a plugin that has no conflist from the agent finds the socket there.
func SocketLink(statusFile string) string { return statusFile + ".plugins" }
