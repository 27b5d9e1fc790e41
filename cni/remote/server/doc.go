// Package server is the side of a node agent that serves the plugins of package cni/remote.
//
// [Serve] runs a whole plugin in the agent. A [Server] can also assign addresses, report MTU and
// readiness, and receive [Notices] of attachments, for plugins that configure the namespaces themselves.
//
// # Order
//
// Requests run concurrently, and a handler that panics or hangs affects only its attachment and the GC
// of its network. Requests for one attachment run one after the other, and a GC runs alone in its
// network. These rules also hold when a plugin is killed: the context of its request ends, and the next
// request waits until the handler has returned.
//
// Plugins queue DELs while the agent is down. The server runs them at its start before it serves ADDs, and
// always before another request for the same attachment. If the agent is killed during a DEL, the DEL
// runs again.
//
// The server needs Linux. Handlers run in the network namespace of the process. docs/sdk/talk-to-an-agent.md has the
// protocol.
package server
