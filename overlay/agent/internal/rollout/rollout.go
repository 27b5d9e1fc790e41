// Package rollout tests whether the other nodes still answer after an agent has changed the path to them.
//
// A node cannot see in its own kernel that the network drops a new kind of packet, or that its peers listen on another
// port. So a [DirectGuard] stops the rollout until new direct routes have proved to work, and [MonitorGrace] follows a
// change of the tunnel's port or VNI. Start both once the backend has applied the nodes.
package rollout

import "github.com/cnikit/cnikit/overlay"

// Node is the part of a feature's view of the agent that the checks need.
type Node interface {
	Topology() overlay.Topology
	Warn(subject string, err error)
	Refresh()
}
