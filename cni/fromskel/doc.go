// Package fromskel runs callbacks that were written for containernetworking/cni's skel as a [cni.Plugin], unchanged. It
// is the first step of a migration from skel to package cni, and a way to keep an old callback.
//
// Change skel.PluginMainFuncs to [Main] and set all five callbacks. Your plugin then prints exactly one JSON document,
// versions its errors, checks the namespace before the callback runs, and reports panics and signals. Review the
// [differences from skel] before you release it.
//
// [Plugin] returns the plugin as a value, so that you can convert one callback at a time to a function that takes a
// [cni.Request]. The [migration guide] walks through it.
//
// # Arguments of callbacks
//
// Callbacks get a [skel.CmdArgs] as from skel, except for three values that cause errors in callbacks and their
// libraries. The prevResult in StdinData has the version of the configuration, which version.ParsePrevResult requires;
// on DEL, a prevResult that it cannot read is omitted. Args has only the pieces that are KEY=value, because
// types.LoadArgs refuses others. Netns is empty on DEL if the path exists but is not the container's namespace: the
// host's own, where DEL must not clean up, or the plain file that a lost mount leaves, which callbacks fail to open.
//
// The variables of the protocol are also in the environment of the process while a callback runs, because libraries
// such as invoke read them there.
//
// # DEL
//
// If the namespace no longer exists, a DEL callback gets its path, as from skel. If it then fails with an error about
// that path, or with a "no such file" that names none, it runs again with an empty Netns.
//
// Otherwise it runs once. [cni.Main] retries it only after a types.Error with code 11, try again later, and passes any
// other error on without the rewording that [cni.Plugin].Del describes. A converted DEL keeps both.
//
// So a callback follows another in the same process in three cases: these two, and the DEL that undoes an ADD (see
// [Plugin]). An executable on Linux first releases the flock(2) locks that the earlier callback has left to the end of
// the process. Global variables and other locks stay as they are, and nothing limits a wait for such a lock.
//
// # One at a time
//
// The output of an ADD callback to os.Stdout becomes its result. Standard output and the environment belong to the
// whole process, so only one callback runs at a time in a process, even of different plugins; other calls wait, or fail
// when their context ends. The handlers are safe for concurrent use in this sense. An executable serves only one call
// and is not affected. A program that serves many calls has these limits:
//
//   - Slow callbacks delay the other calls, and a callback must release its own locks.
//   - Output of other goroutines to os.Stdout during an ADD is printed after the ADD, or makes it fail if it looks like
//     a result. On systems other than Linux, os.Stdout is replaced during the ADD, which is a data race with these
//     goroutines.
//   - Executed delegates of a callback inherit the environment of the program, not [cni.Invocation].Env.
//   - A callback that calls os.Exit or log.Fatal terminates the whole program. In an executable it also aborts the
//     call: what an ADD has printed is lost, which a runtime treats as a failed ADD.
//
// A callback does not get a context: Plugin.Timeout and signals do not interrupt a callback that hangs, and a second
// signal kills the process. If the context ends during an ADD, the ADD is undone and reported as failed when the
// callback returns.
//
// [differences from skel]: https://github.com/cnikit/cnikit/blob/main/docs/reference/skel-differences.md
// [migration guide]: https://github.com/cnikit/cnikit/blob/main/docs/sdk/migrate-from-skel.md
package fromskel
