// Package plugin turns an [ipam.Allocator] into a CNI IPAM plugin, as an executable or as a part of the plugin that
// delegates to it.
//
// [Plugin] returns the finished plugin, of type "cnikit-ipam". It uses the configuration and the directory of the
// reference host-local plugin, see [Config], and adds exclusions, quarantine, and an answer to STATUS. See the
// [reference] and the [differences from host-local]. [New] serves any other allocator under a name of its own, [Over]
// an allocator that depends on the request. The program of a plugin is one line, cni.Main(plugin.Plugin().Handler()); a
// built-in plugin is an entry of [cni.Builtin].
//
// The allocator of New or Over may find its ranges during Allocate, for example in a pool that the configuration names;
// the function of Over reads its own keys from [cni.Request].RawConfig. The configuration then needs no ranges, though
// "exclude" is rejected without them, and CHECK takes the ranges from the allocator's Usage.
//
// Several networks can share that allocator: the GC of one keeps the leases of the others, see [ipam.WithNetwork]. If
// the leases are in a store of your own, which cannot record their network, the plugin remembers it only while its
// process runs. Use Over then, and open a store for each [cni.Request].Network.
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
// The plugin does not change interfaces or namespaces: the plugin that delegates to it does.
//
// [reference]: https://github.com/cnikit/cnikit/blob/main/docs/reference/ipam.md
// [differences from host-local]: https://github.com/cnikit/cnikit/blob/main/docs/reference/host-local-differences.md
package plugin
