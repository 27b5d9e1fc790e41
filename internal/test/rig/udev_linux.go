package rig

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

// HasKernelMAC reports whether the kernel has picked a link's MAC address at random. By default, udev replaces exactly
// those. do runs a function in the link's network namespace.
func HasKernelMAC(t testing.TB, do func(func() error) error, link string) bool {
	t.Helper()
	const random = "1" // NET_ADDR_RANDOM

	// Only sysfs has the answer, and it shows the namespace of whoever mounts it.
	var config int
	Must(t, do(func() (err error) {
		config, err = unix.Fsopen("sysfs", unix.FSOPEN_CLOEXEC)
		return err
	}))
	defer unix.Close(config) //nolint:errcheck // nothing was written

	Must(t, unix.FsconfigCreate(config))
	mount, err := unix.Fsmount(config, unix.FSMOUNT_CLOEXEC, unix.MOUNT_ATTR_RDONLY)
	Must(t, err)
	defer unix.Close(mount) //nolint:errcheck // nothing was written

	kind, err := os.ReadFile(fmt.Sprintf("/proc/self/fd/%d/class/net/%s/addr_assign_type", mount, link))
	Must(t, err)
	return strings.TrimSpace(string(kind)) == random
}
