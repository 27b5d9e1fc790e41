// Package nl is the only package that uses route netlink and net sysctls: it reads
// links, addresses, routes, neighbors, forwarding entries and rules of one network
// namespace, changes them, and reports the changes of all programs.
//
// Start with [Open] or [OpenIn] for a [Conn], and with [Subscribe] for events. A Conn
// counts all its write requests ([Conn.Writes]), so that tests can prove that an idle
// round does not write. Errors are [*Error]: they name the operation and the object and
// match [ErrNotFound], [ErrExists], [ErrPartial] and the kernel's errno.
//
// The parts of an agent share a [View]: one subscription, and one snapshot of the links
// and addresses. It travels in the context, so each part also works without it.
//
// A [Bulk] handles routes, neighbors and forwarding entries by the ten thousand: it
// writes in batches, decodes dumps in the receive buffer, and hides the events of its
// own writes.
//
// A Conn uses the types of github.com/vishvananda/netlink and works around its
// pitfalls: interrupted dumps are retried and then return data together with
// ErrPartial; the kernel filters dumps of neighbors and forwarding entries; deleting
// an absent object succeeds. Desired state belongs to package reconcile.
package nl
