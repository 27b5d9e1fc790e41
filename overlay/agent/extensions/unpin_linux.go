package extensions

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/flock"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// removeWithoutBPF does the work of extension.Remove in a process that may not call bpf(2): when extensions are turned
// off, the agent loses CAP_SYS_ADMIN before it has removed their hooks. Our programs are attached either by links,
// which end with their pins, or by TC filters. docs/reference/stored-formats.md describes the directories.
func removeWithoutBPF(ctx context.Context, root string) error {
	if _, err := os.Stat(root); errors.Is(err, fs.ErrNotExist) {
		return nil
	}

	// A running host holds this lock. attach.Open would take it too, but calls bpf(2).
	lockDir := filepath.Join(root, "lock")
	lock, err := flock.Lock(ctx, 50*time.Millisecond, func() (*os.File, error) {
		if err := os.MkdirAll(lockDir, 0o700); err != nil {
			return nil, err
		}
		return os.Open(lockDir)
	})
	if err != nil {
		return err
	}
	defer flock.Unlock(lock)

	conn, err := nl.Open()
	if err != nil {
		return err
	}
	defer conn.Close()

	// Filters go first, because the directories are our only record of them.
	points, _ := fs.Glob(os.DirFS(root), "attachments/*/*/points/clsact-*") // the pattern is valid
	for _, point := range points {
		if err := deleteFilter(conn, filepath.Base(point)); err != nil {
			return err
		}
	}

	for _, dir := range []string{"attachments", "operations", "cache", "maps", "lock"} {
		if err := os.RemoveAll(filepath.Join(root, dir)); err != nil {
			return err
		}
	}
	return nil
}

// deleteFilter deletes the TC filter of a recorded point, such as clsact-ingress-ns1-if7+155+1.
func deleteFilter(conn *nl.Conn, point string) error {
	var cookie uint64
	var want netlink.FilterAttrs
	direction, place, _ := strings.Cut(strings.TrimPrefix(point, "clsact-"), "-")
	if _, err := fmt.Sscanf(place, "ns%d-if%d+%d+%d", &cookie, &want.LinkIndex, &want.Priority, &want.Handle); err != nil {
		return fmt.Errorf("read the hook point %s: %w", point, err)
	}
	want.Parent = netlink.HANDLE_MIN_INGRESS
	if direction == "egress" {
		want.Parent = netlink.HANDLE_MIN_EGRESS
	}

	link := &netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: want.LinkIndex}}
	filters, err := conn.Filters(link, want.Parent) // none if the interface is gone
	if err != nil {
		return err
	}
	for _, filter := range filters {
		bpf, ok := filter.(*netlink.BpfFilter)
		if !ok || bpf.Priority != want.Priority || bpf.Handle != want.Handle {
			continue
		}
		if entrypointPlaces()[bpf.Name] != "" { // otherwise another tool has taken the place
			return conn.DelFilter(link, bpf)
		}
	}
	return nil
}
