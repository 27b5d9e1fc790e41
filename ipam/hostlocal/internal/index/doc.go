// Package index stores which addresses of a directory are leased, so that queries do not
// have to read the directory: the addresses of a container, the next free address, the
// number of taken and of quarantined addresses. An index is a hint in a file beside the leases.
// [Open] reads it and [Build] builds a new one from all leases; Take and Release record
// each change; Save writes it.
package index
