// Package cni is for writing CNI plugins: programs that a container runtime
// executes to attach a container to a network (the Container Network Interface
// specification, versions 0.1.0 to 1.1.0).
//
// A plugin is one value, a [Plugin], whose fields are the functions that answer
// ADD, DEL, CHECK, STATUS and GC. They receive a [Request] with everything that
// the protocol carries, already decoded and checked, and return a [Result] or an
// error. A program is that value handed to [Main]:
//
//	type Config struct {
//		Bridge string `json:"bridge"`
//	}
//
//	func main() {
//		cni.Main(cni.Plugin[Config]{
//			Type:   "example",
//			Add:    add,
//			Del:    del,
//			Check:  cni.CheckWith[Config](netif.Verify),
//			Status: cni.Ready[Config],
//			GC:     cni.NoState[Config],
//		}.Handler())
//	}
//
// The package does the rest:
//
//   - It reads environment and configuration, and refuses invalid input with the error
//     code of the specification. All invalid variables are reported at once.
//   - It refuses an ADD or CHECK whose namespace is the plugin's own or is not a
//     namespace, before the handler runs. A DEL then runs with [NetNS].Gone set.
//   - It runs the functions of [Request.Undo] when an ADD fails, panics or is
//     canceled (SIGTERM, SIGINT, Plugin.Timeout).
//   - It writes exactly one JSON document to standard output, in the version that
//     the request asked for. Other text that a handler, a library or a child process
//     prints there goes to standard error.
//
// [Request.Delegate] calls another plugin, usually for address management. The plugin
// is an executable or, with [Builtin], a Handler linked into the same program, and may
// support only an older version. A plugin that attaches a container to several networks
// gives each its own configuration and interface with [Request.DelegateWith], and calls
// them together as [Delegates]. [Chain] combines several plugins into one.
//
// A GC request lists the attachments to keep, but a runtime lists only its own. Two runtimes
// that use one configuration, as CRI-O and Multus do, would disconnect each other's
// containers: set "disableGC": true in that configuration.
//
// Errors that a runtime should act on are made with [Errorf]; a bad configuration
// value is a [FieldError]. Any other error gets a code by [AsError]: transient errors become
// [CodeTryAgain], unclassified ones [CodeInternal].
//
// A chained plugin starts with [Request.RequirePrevResult]; a plugin that creates an interface
// ends with [MergeResults], which appends its result to the previous one. [Builtin.Main]
// builds one executable from several plugins. [DecodeArgs] reads the arguments of the runtime.
// [Plugin].Log adds a log file to standard error, which most runtimes discard.
//
// The package is not a runtime (package chain is) and does not change network
// interfaces (package netif does). It depends only on the standard library and the
// result types of containernetworking/cni.
package cni
