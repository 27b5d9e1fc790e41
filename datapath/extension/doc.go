// Package extension lets other processes add hooks to the eBPF programs of an agent. It has both sides of a protocol
// that is, on the wire, the datapath plugin protocol of Cilium 1.20.
//
// # Extensions
//
// An extension calls [Serve] with a compiled object, and with a function that chooses the hooks for each collection:
//
//	err := extension.Serve(ctx, extension.Server{
//		Socket: "/var/run/cilium/plugins/meter/plugin.sock",
//		Object: object,
//		Prepare: func(_ context.Context, r *extension.Request) (extension.Answer, error) {
//			if r.Context.Kind != extension.Pod {
//				return extension.Answer{}, nil
//			}
//			hook := extension.Hook{Entrypoint: "cil_to_container", Kind: datapath.Pre, Program: "count"}
//			return extension.Answer{Hooks: []extension.Hook{hook}}, nil
//		},
//	})
//
// # Hosts
//
// An agent runs a [Host], and passes its collections to [Host.Attach] instead of loading them.
// The host finds extensions through a [Source], and replaces the programs without a gap whenever the hooks change.
// A load has two phases:
//
//  1. Prepare: each extension gets a description of the collection, and answers with its hooks.
//  2. Instrument: each extension loads its programs for the slots of the loaded collection, and pins them. If the host
//     links the extension's object instead, the extension gets the maps of the object.
//
// The extension then gets a [Report] with the outcome. Its maps keep their data through restarts and upgrades:
// a version that would misread or lose data is refused, unless it has [Server.Migrate].
//
// An extension that is down or fails keeps its earlier hooks. If it does not have any, its [Policy] applies.
// Either process may be killed at any time.
//
// # Limits
//
// The checks of a host protect it from faulty extensions. They are not a sandbox: a hook can read, change and drop
// every packet, and linked code is loaded with the host's capabilities.
//
// Package extensiontest has a scripted host and a scripted extension. docs/sdk/write-an-extension.md has all rules.
package extension
