// Package netns provides handles on Linux network namespaces and runs code inside them.
//
// Start with [Open] for a namespace of another program (a container runtime passes its
// path), [New] for an anonymous namespace that exists as long as its handle, and
// [Create] and [Remove] for a namespace that is bind-mounted at a path, as ip-netns(8)
// does. [NS.Do] runs a function inside, and [NewMounts] gives it mounts of its own.
//
// The package uses github.com/vishvananda/netns to get and set a thread's namespace, and adds the safety that the
// library leaves to its callers. The library's handle is a bare descriptor, which another goroutine may close and the
// kernel reuse; an [NS] stays open while it is in use. Its Set moves whichever thread calls it; [NS.Do] locks a thread
// and discards it if it cannot return.
//
// Opening a runtime's path and creating namespaces are our own. The library accepts any kind of file, mounts only in
// /run/netns, and finds a new namespace by process ID, which goes wrong if /proc belongs to another PID namespace.
//
// For links, addresses and routes, see internal/kernel/nl.
package netns
