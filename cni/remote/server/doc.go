// Package server lets a node agent serve the plugins that use [github.com/cnikit/cnikit/cni/remote]. The [guide] shows
// both sides.
//
// [Serve] runs a whole plugin in the agent. A [Server] can also assign addresses, report MTU and readiness, receive
// [Notices] of attachments and give an [Answer] to a query, for plugins that configure the namespaces themselves.
//
// # Order
//
// Requests run concurrently, and a handler that panics or hangs affects only its attachment and the GC of its network.
// Requests for one attachment run one after the other, and a GC runs alone in its network. These rules also hold when a
// plugin is killed: the context of its request ends, and the next request waits until the handler has returned. A
// question names no attachment, so it waits for no other request.
//
// [Notices].Added returns before the conflist's next plugin runs. Removed runs before the addresses are released,
// except with dhcp, which needs the link to release its lease.
//
// # Queued DELs
//
// Plugins queue DELs while the agent is down, as synced files in SOCKET.queue. A full queue is code 11, and a full disk
// code 5. The server works through the queue for up to five seconds at its start, and then every second. If the agent
// is killed during a DEL, the DEL runs again.
//
//   - A queued DEL always runs before another request for its attachment. While it fails, ADD gets code 11.
//   - A failing DEL is retried with pauses of up to a minute. To give up, remove the file that the log names.
//   - A DEL keeps CNI_NETNS only if the path certainly leads to the same namespace, because runtimes reuse paths.
//   - A damaged file gets the suffix ".damaged", and a GC removes its attachment.
//
// # Unavailable services
//
// While [Server].Ready fails, ADD gets code 11 after the plugin's wait, and CHECK and STATUS get code 50, or 51 if the
// error has that code. DEL and GC are served. If the agent lacks the requested service, ADD and GC get code 7, CHECK
// and STATUS get code 50, and DEL is queued. Unless the agent is vital, package remote lets such a CHECK succeed.
//
// # Limits
//
// The server needs Linux, and handlers run in the network namespace of the process.
//
// The server looks up [Attachment].LinkIndex in that namespace too. Behind a main plugin that sets no owner alias on
// its links, a record loses its index while another record has the same link name and could mean the same link.
//
// Pods that were attached without notices have no record. With an IPAM type other than cnikit-ipam, host-local or
// static, bridge needs the link up for DHCP, so [Notices].Added is called twice: first without addresses, then with
// them.
//
// [guide]: https://github.com/cnikit/cnikit/blob/main/docs/sdk/write-a-plugin.md#talk-to-a-node-agent
package server
