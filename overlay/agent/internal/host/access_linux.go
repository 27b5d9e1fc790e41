package host

import "golang.org/x/sys/unix"

// Writable returns an error if this process may not write to a file or directory.
func Writable(path string) error { return unix.Access(path, unix.W_OK) }
