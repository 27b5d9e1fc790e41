// Package remote is the side of a plugin that talks to a node agent over a Unix socket. Package
// cni/remote/server is the side of the agent.
//
// A plugin that runs wholly in the agent is one line:
//
//	cni.Main(remote.Handler("/var/lib/example/agent/agent.sock"))
//
// A plugin may also configure the namespaces itself, so that the agent needs fewer privileges. It gets
// addresses from the delegate [Client.IPAM] and the MTU from [Client.WithMTU], and reports attachments
// to the delegate [Client.Notices].
//
// # Without the agent
//
// ADD and GC wait five seconds for the agent and then fail with code 11; CHECK and STATUS fail with code
// 50, or 51 for a [Client.Vital] agent. DEL succeeds: it is stored beside the socket, and the agent
// runs it later. Keep the socket on a disk, not below /run, so that these DELs survive a reboot.
//
// Plugin and agent must run as the same user, on Linux. The package does not link net/http, so that
// plugins start fast. docs/sdk/talk-to-an-agent.md has the protocol.
package remote
