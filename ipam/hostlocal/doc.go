// Package hostlocal stores leases on disk in the format of the reference host-local plugin, so a node can switch
// between the two while containers run, or use both at once. Start with [NewPool], as in the example; [New] returns
// only the store.
//
// # The directory
//
// The directory of a network is <dataDir>/<network>:
//
//	10.1.0.2             one file per address: "containerID\r\nifname"
//	last_reserved_ip.0   the address reserved last in range set 0
//	lock                 taken with flock(2) by every writer
//
// An address is reserved by link(2) of a complete file: readers never see an incomplete record, and a writer that
// ignores the lock cannot take the same address. The file is prepared in <dataDir>/.cnikit/<network>, on the same file
// system; ".cnikit" is not a valid network name. If the directory is a mount or a link to another file system, or hard
// links are not supported, the file is created under its own name, as host-local does. File and name are on disk before
// a call succeeds; [Options] says exactly when. The file's modification time is that of its owner's last allocation.
//
// If the call names a network ([ipam.Options].Network), the file gets it as the extended attribute user.cnikit.network.
// Where the file system refuses that, the network gets an empty file in <dataDir>/.cnikit/<network>/networks instead.
// Garbage collection then works only if no other network has a file there.
//
// # The index
//
// An index beside the prepared file lists the leases of each container and the free addresses, so that the cost of a
// call does not depend on the number of leases. It is only a hint: the files decide. The index is valid while the
// directory still has the modification time that this package set, a random time in the past. After a change by another
// program, an interrupted call, or a restart of the machine, the next call reads every file and builds a new index. It
// also does so if the index is damaged, of another version, or removed. A call never fails because of the index.
//
// Without an index, every call reads every file, as host-local does. That happens on systems other than Linux, in a
// directory that another user owns (only the owner may set its mtime), on a full file system, and while a file in the
// directory cannot be read.
//
// Changes by a writer that honors the lock are always detected. A change by a writer that ignores it can be missed
// between two system calls; the next garbage collection detects it. Garbage collection also detects a file whose text
// was changed in place, unless its lease is read before.
//
// # Files of other programs
//
// Files whose name is not an address are ignored. An empty file, which a crash can leave, is a free address once it is
// ten seconds old: it is replaced under the lock. A record that names only a container, as old versions wrote it,
// counts for every interface of the container. A file with other text keeps its address reserved until garbage
// collection. A directory, a link or a file of more than 256 KiB keeps the address reserved until you remove it;
// garbage collection and [Store.Damaged] report it.
//
// # After a reboot
//
// A pool that has no other address, or whose requested address is taken, takes a lease whose container has ended with
// an earlier boot. [Store.Stale] lists these leases. The index has the proof: for each lease, the boot ID and host name
// of its last allocation, and the inode number and birth time of its file. So a container that returns under its old ID
// keeps its lease, also through host-local, and a step of the clock proves nothing.
//
// Without proof, a lease stays until its DEL or a garbage collection. That applies to the leases
//
//   - that the index of the earlier boot lacks, or all of them if it is lost or an older version has replaced it;
//   - of another host name, and on network file systems, where another boot ID may be another machine's;
//   - whose mtime lies in this boot;
//   - without an interface name, such as a file that an administrator wrote to keep an address out of use.
//
// # Quarantine
//
// The index keeps release times for Options.Rest, so that a released address stays in quarantine before it is assigned
// again. Rest must be at least the Quarantine of every pool that uses the store, which [ipam.NewPool] checks. Without
// an index there is no quarantine.
//
// # Limits
//
// The package needs flock; on systems without flock (Windows) writing returns an error that matches
// errors.ErrUnsupported. A directory holds the leases of one machine's containers: a record does not have the node or
// the pod of its owner, so garbage collection frees every lease that its list lacks.
package hostlocal
