// Package wire has the parts that a plugin and its agent share: the form of requests, the private directory with the
// socket, and the queue of DELs.
//
// The two sides may be of different versions. A reader ignores unknown parameters, headers, keys and files, and a
// writer never changes the meaning of an existing one.
//
// # Protocol
//
// Each connection carries one HTTP/1.0 POST to /v1/plugin, /v1/ipam, /v1/notices, /v1/node or /v1/query/NAME, and
// closing it cancels the handler:
//
//	curl --unix-socket agent.sock 'http://localhost/v1/plugin?CNI_COMMAND=STATUS' \
//		-d '{"cniVersion":"1.1.0","name":"thick"}'
//
// The query has the CNI_ variables, and other allowed ones as env=KEY%3Dvalue. The body is the unchanged configuration,
// 16 MiB at most. The header Cni-Timeout gives the handler's time in milliseconds. An answer needs a Content-Length,
// and its body is a CNI error document unless the status is 200:
//
//	200  the result, if the command has one; {"mtu": 1450} for /v1/node
//	422  the command failed
//	503  not served; the plugin repeats or queues the request
//	400  malformed request
//	403  another user
//	404  unknown service
//
// A query has only CNI_COMMAND. Its body is the question, and that of the status 200 is the answer.
//
// TestVersionSkew replays recordings of other versions; its flag -record NAME adds one.
//
// # Files
//
// SOCKET.queue has a file for each queued DEL, with its variables and configuration; repetitions share it. SOCKET.gate
// lists the namespaces whose pods wait for the agent. Only a gate that closes all namespaces has version 2, and a
// plugin that doesn't know that version lets all pods wait:
//
//	{"version": 1, "closed": ["bank", "shop"]}
//	{"version": 2, "closed": ["*"], "open": ["kube-system"]}
//
// The directory of notices has a file for each attachment, with the JSON form of [Stored]. The keys "linkIndex" and
// "boot" are optional: only the agent writes them, and an older one drops them when it rewrites the file. The same
// happens to "annotations", which is then unknown.
package wire
