// Package netns provides handles on Linux network namespaces and runs code inside them.
//
// Start with [Open] for a namespace of another program (a container runtime passes its
// path), [New] for an anonymous namespace that exists as long as its handle, and
// [Create] and [Remove] for a namespace that is bind-mounted at a path, as ip-netns(8)
// does. [NS.Do] runs a function inside, and [NewMounts] gives it mounts of its own.
//
// For links, addresses and routes, see internal/kernel/nl.
package netns
