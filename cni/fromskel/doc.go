// Package fromskel runs callbacks that were written for containernetworking/cni's skel as a [cni.Plugin], unchanged. It
// is the first step of a migration from skel to package cni, and a way to keep an old callback.
//
// Change one line, skel.PluginMainFuncs to [Main], and your plugin prints exactly one JSON document, versions its
// errors, checks the namespace before the callback runs, and reports panics and signals. Review the [differences from
// skel] before you release it.
//
// [Plugin] returns the plugin as a value, so that you can convert one callback at a time to a function that takes a
// [cni.Request]. The [migration guide] walks through it.
//
// # Arguments of callbacks
//
// Callbacks get a [skel.CmdArgs] as from skel, except for three values that cause errors in callbacks and their
// libraries. The prevResult in StdinData has the version of the configuration, which version.ParsePrevResult requires;
// on DEL, an unreadable prevResult is omitted. Netns is empty on DEL if the namespace is not usable (see
// [cni.NetNS].Gone), so that a DEL does not clean up in the host's namespace. Args has no empty pieces, which
// types.LoadArgs refuses.
//
// The variables of the protocol are also in the environment of the process while a callback runs, because libraries
// such as invoke read them there.
//
// # One at a time
//
// The output of an ADD callback to os.Stdout becomes its result. Standard output and the environment belong to the
// whole process, so only one callback runs at a time in a process, even of different plugins; other calls wait, or fail
// when their context ends. The handlers are safe for concurrent use in this sense. An executable serves only one call
// and is not affected. A program that serves many calls has these limits:
//
//   - Slow callbacks delay the other calls.
//   - Output of other goroutines to os.Stdout during an ADD is printed after the ADD, or makes it fail if it looks like
//     a result. On systems other than Linux, os.Stdout is replaced during the ADD, which is a data race with these
//     goroutines.
//   - Executed delegates of a callback inherit the environment of the program, not [cni.Invocation].Env.
//   - A callback that calls os.Exit or log.Fatal terminates the whole program. In an executable it also aborts the
//     call: no output is printed, which a runtime treats as a failed ADD.
//
// A callback does not get a context: Plugin.Timeout and signals do not interrupt a callback that hangs, and a second
// signal kills the process. If the context ends during an ADD, the ADD is undone and reported as failed when the
// callback returns.
//
// [differences from skel]: https://github.com/cnikit/cnikit/blob/main/docs/reference/skel-differences.md
// [migration guide]: https://github.com/cnikit/cnikit/blob/main/docs/sdk/migrate-from-skel.md
package fromskel
