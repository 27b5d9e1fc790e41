package confdir

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"os"
	"runtime/debug"
	"time"

	"golang.org/x/sys/unix"
)

// readMapped reads a regular file through mmap(2), for which inotify reports no access. It returns nil if it cannot.
func readMapped(path string) []byte {
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() { // a pipe must be opened only once
		return nil
	}

	f, err := os.Open(path)
	if err != nil {
		return nil
	}
	defer func() { _ = f.Close() }() // read only

	info, err := f.Stat()
	if err != nil || info.Size() > MaxFile {
		return nil
	}
	mapped, err := unix.Mmap(int(f.Fd()), 0, int(info.Size()), unix.PROT_READ, unix.MAP_PRIVATE)
	if err != nil {
		return nil
	}
	defer func() { _ = unix.Munmap(mapped) }()

	// The copy faults if another program truncates the file meanwhile.
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() { _ = recover() }()
	return bytes.Clone(mapped)
}

// AwaitRead calls trigger, and waits until a process reads the file. If ctx ends first, the error matches
// [os.ErrDeadlineExceeded].
func AwaitRead(ctx context.Context, path string, trigger func() error) error {
	fd, err := unix.InotifyInit1(unix.IN_CLOEXEC | unix.IN_NONBLOCK)
	if err != nil {
		return fmt.Errorf("watch %s: %w; raise fs.inotify.max_user_instances", path, err)
	}
	events := os.NewFile(uintptr(fd), "inotify")
	defer func() { _ = events.Close() }()

	stop := context.AfterFunc(ctx, func() { _ = events.SetReadDeadline(time.Now()) })
	defer stop()

	if _, err := unix.InotifyAddWatch(fd, path, unix.IN_ACCESS); err != nil {
		return fmt.Errorf("watch %s: %w", path, err)
	}
	if err := trigger(); err != nil {
		return err
	}

	var event unix.InotifyEvent
	if err := binary.Read(events, binary.NativeEndian, &event); err != nil {
		return err
	}
	if event.Mask&unix.IN_ACCESS == 0 {
		return fmt.Errorf("watch %s: another program has removed or replaced it", path)
	}
	return nil
}
