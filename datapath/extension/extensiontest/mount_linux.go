package extensiontest

import "golang.org/x/sys/unix"

func mount(dir string) error   { return unix.Mount("none", dir, "bpf", 0, "") }
func unmount(dir string) error { return unix.Unmount(dir, unix.MNT_DETACH) }
