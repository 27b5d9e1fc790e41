package hostlocal

import (
	"bytes"
	"fmt"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/ipam/hostlocal/internal/index"
)

// boot returns the kernel's boot ID (random(4)), and the boot time according to the current clock. If a container sees
// a different boot ID than its host, each rebuilds the index after the other has written it.
func boot() (id string, began time.Time, err error) {
	text, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	if err != nil {
		return "", time.Time{}, fmt.Errorf("read boot ID: %w", err)
	}
	id = string(bytes.TrimSpace(text))
	if len(id) == 0 || len(id) > index.BootSize {
		return "", time.Time{}, fmt.Errorf("read boot ID: %q is not an ID", id)
	}

	var up unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &up); err != nil {
		return "", time.Time{}, fmt.Errorf("read time since boot: %w", err)
	}
	return id, time.Now().Add(-time.Duration(up.Nano())), nil
}
