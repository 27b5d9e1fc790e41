// Package plugin turns an [ipam.Allocator] into a CNI IPAM plugin, as an executable or as a part of the plugin that
// delegates to it.
//
// [Plugin] returns the finished plugin, of type "cnikit-ipam". It uses the configuration and the directory of the
// reference host-local plugin, see [Config], and adds exclusions, quarantine, and an answer to STATUS. See the
// [reference], which also lists the differences. [New] serves any other allocator under a name of its own, [Over]
// an allocator that depends on the request. The program of a plugin is one line, cni.Main(plugin.Plugin().Handler()); a
// built-in plugin is an entry of [cni.Builtin].
//
// The allocator of New or Over may find its ranges during Allocate, for example in a pool that the configuration names;
// the function of Over reads its own keys from [cni.Request].RawConfig. The configuration then needs no ranges, though
// "exclude" is rejected without them, and CHECK takes the ranges from the allocator's Usage.
//
// # Sharing a pool
//
// Several networks can share that allocator: each call names its network, and the DEL and GC of one keep the leases of
// the others. So delete a network's pods before you rename it. On a file system without extended attributes, package
// hostlocal cannot record the network of a lease. Once a second network uses such a store, GC frees nothing and logs a
// warning; use Over there, and open a store for each [cni.Request].Network.
//
// Several nodes can share a store if each pool has its node's name in [ipam.PoolOptions].Node, as in the example of
// Over. The store must then keep Node and Pod of each [ipam.Owner]. You can introduce the name while pods run, but
// disable GC until every node has it. Older leases still work, and GC leaves them alone. Don't rename a node that has
// leases. To free the leases of a removed node, call Retain with an empty list on a pool with its name.
//
// # Commands
//
// ADD assigns one address of each range set, and the same addresses when it is repeated, with the routes of the
// configuration and the DNS settings of resolvConf. DEL works without namespace, ranges and previous result. CHECK
// fails if the attachment no longer holds an address. GC frees the addresses of attachments that are no longer valid.
// STATUS returns code 50 when the allocator cannot work. A range set without a free address only causes a warning in
// the log, because Kubernetes evicts the pods of a node whose STATUS fails; with [IPAM].NotReadyWhenFull STATUS returns
// code 50 for it, too, and node agents can call [CheckFree]. Before CNI 0.3.0 a result can contain only one address of
// each family: with more range sets ADD fails, and DEL fails after it has freed the addresses.
//
// GC reads the valid attachments from "cni.dev/valid-attachments", or the older "cni.dev/attachments". An empty list
// frees everything, null frees nothing, and a request without either key is rejected. STATUS doesn't write, so it
// cannot detect a full file system.
//
// The plugin does not change interfaces or namespaces: the plugin that delegates to it does.
//
// # Error codes
//
//   - 4: IP in CNI_ARGS is not an address.
//   - 5 or 999, and 50 from STATUS: the directory is full, read-only or inaccessible.
//   - 7: the configuration is invalid, its CNI version is too old for the number of range sets, or the attachment
//     already has another address than the requested one.
//   - 11: the requested address is taken, or the process has too many open files.
//   - 50: a range set has no free address, or all its free addresses are in quarantine.
//   - 100: CHECK found that the attachment has lost an address.
//
// [reference]: https://github.com/cnikit/cnikit/blob/main/docs/reference/plugins.md#ipam
package plugin
