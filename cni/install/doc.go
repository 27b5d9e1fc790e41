// Package install lets a node agent install its conflist and plugin executables on the host, and repair them if they
// change. Start with [Conflist] and [Files].
//
// [Files] is a target of a [reconcile.Engine]: named files of one directory, with their content and mode. A file that
// was deleted, changed or given another mode is repaired like a deleted route, and [Files.Watch] triggers the engine at
// once. Files are never seen half-written, even after a power loss, and files with other names are not changed.
//
// [Executables] does the same for the programs that an agent ships, such as its plugins. They are compared by digest
// and can be replaced while they run. A record lists the installed programs, so that foreign files are neither
// overwritten nor removed. [Executables.Install] installs them once, for an install command, and [Executables.Cleanup]
// removes them. With the option Fallback, a program such as loopback is installed only where no other package has its
// name.
//
// [Conflist] renders the network configuration list of a network for [github.com/cnikit/cnikit/cni/bridge], so that an
// agent does not have to assemble JSON. A [Template] renders an operator's conflist for other plugins. [WriteFile]
// writes a single file for other purposes as safely as Files.
//
// A runtime attaches pods as soon as a conflist exists. Make the target depend on the targets that pods need (After),
// including the executables, and omit the conflist from the wanted state while an executable is missing.
//
// Each file is written under a temporary name in its own directory and then renamed. containerd reloads its
// configuration on a rename, removal or write in the directory, and ignores creation and change of mode (fsnotify's
// Create and Chmod). A file that is moved in from another directory causes only these two events, so containerd would
// miss the conflist.
//
// It is not a package manager: it does not order versions, resolve dependencies or fetch files.
package install
