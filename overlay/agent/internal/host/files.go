package host

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/hostlocal"
)

// IsExecutable reports whether a path is a regular file that may be executed.
func IsExecutable(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.Mode().IsRegular() && info.Mode()&0o111 != 0
}

// HasFile reports whether a directory has an entry of any kind.
func HasFile(dir, name string) bool {
	_, err := os.Lstat(filepath.Join(dir, name))
	return err == nil
}

// SameFile reports whether two paths lead to one file.
func SameFile(a, b string) bool {
	one, errA := os.Stat(a)
	other, errB := os.Stat(b)
	if filepath.Clean(a) == filepath.Clean(b) {
		return true
	}
	return errA == nil && errB == nil && os.SameFile(one, other)
}

// IsPlain reports whether name is a file name that is not hidden.
func IsPlain(name string) bool {
	return name != "" && name == filepath.Base(name) && !strings.ContainsAny(name, `/\`) && !strings.HasPrefix(name, ".")
}

// RemoveFile removes a file that the agent kept, and any temporary files left by a crash. An empty path is allowed.
func RemoveFile(ctx context.Context, path string) error {
	if path == "" {
		return nil
	}

	files, err := install.NewFiles("file", filepath.Dir(path), install.Options{Names: []string{filepath.Base(path)}})
	if err != nil {
		return err
	}
	return files.Cleanup(ctx)
}

// Leases returns the leases of a network in the format of host-local. It omits the damaged ones, which have no owner.
func Leases(ctx context.Context, dir, network string) (all []ipam.Reservation, _ error) {
	store, err := hostlocal.New(dir, network, hostlocal.Options{})
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, AskTimeout)
	defer cancel()
	err = store.View(ctx, func(tx ipam.ReadTx) error {
		for lease, err := range tx.All() {
			if err == nil && lease.Owner.ContainerID != "" {
				all = append(all, lease)
			}
		}
		return nil
	})
	return all, err
}

// capNetAdmin is the number of CAP_NET_ADMIN in linux/capability.h.
const capNetAdmin = 12

// CheckPrivileges returns an error if the program may not configure the network. If it cannot find
// out, it returns nil, and the kernel reports the error later.
func CheckPrivileges() error {
	status, _ := os.ReadFile("/proc/self/status")
	for line := range strings.Lines(string(status)) {
		if mask, ok := strings.CutPrefix(line, "CapEff:"); ok {
			return privileged(strings.TrimSpace(mask))
		}
	}
	return nil
}

// privileged checks a mask of effective capabilities, in the format of proc(5).
func privileged(mask string) error {
	bits, err := strconv.ParseUint(mask, 16, 64)
	if err != nil {
		return nil
	}
	if bits&(1<<capNetAdmin) == 0 {
		return fmt.Errorf("not permitted to configure the network: run as root (CAP_NET_ADMIN; this process has 0x%s)", mask)
	}
	return nil
}
