// Package plugin turns an [ipam.Allocator] into a CNI IPAM plugin, as an executable or as a part of
// the plugin that delegates to it.
//
// [Plugin] returns the finished plugin, of type "cnikit-ipam". It uses the configuration and the
// directory of the reference host-local plugin, see [Config], and adds exclusions, quarantine, and an
// answer to STATUS. docs/reference/host-local-differences.md lists the differences. [New] serves any other allocator under a
// name of its own, [Over] an allocator that depends on the request. The program of a plugin
// is one line, cni.Main(plugin.Plugin().Handler()); a built-in plugin is an entry of [cni.Builtin].
//
// ADD assigns one address of each range set, and the same addresses when it is repeated, with the
// routes of the configuration and the DNS settings of resolvConf. DEL works without namespace, ranges
// and previous result. CHECK fails if the attachment no longer holds an address. GC frees the
// addresses of attachments that are no longer valid. STATUS returns code 50 when the allocator cannot
// work. A range set without a free address only causes a warning in the log, because Kubernetes evicts
// the pods of a node whose STATUS fails; with [IPAM].NotReadyWhenFull STATUS returns code 50 for it,
// too, and node agents can call [CheckFree]. Before CNI 0.3.0 a result can contain only one address of
// each family: with more range sets ADD fails, and DEL fails after it has freed the addresses.
//
// The plugin does not change interfaces or namespaces: the plugin that delegates to it does.
package plugin
