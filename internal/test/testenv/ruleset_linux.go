package testenv

import (
	"encoding/binary"
	"errors"
	"os"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"
)

// LoadRuleset sends a file with a batch of netlink messages to nftables, in the namespace that enter calls its function
// in. Unlike "nft -f" with a listing, that restores the very expressions that a program has written.
func LoadRuleset(t testing.TB, enter func(func() error) error, path string) {
	t.Helper()
	batch, err := os.ReadFile(path)
	if err == nil {
		err = enter(func() error { return sendBatch(batch) })
	}
	if err != nil {
		t.Fatalf("load the ruleset %s: %v", path, err)
	}
}

func sendBatch(batch []byte) error {
	socket, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.NETLINK_NETFILTER)
	if err != nil {
		return err
	}
	defer func() { _ = unix.Close(socket) }()

	if _, err := unix.Write(socket, batch); err != nil {
		return err
	}

	// The kernel has handled the batch when the write returns, and answers only with errors.
	answer := make([]byte, unix.SizeofNlMsghdr+unix.SizeofNlMsgerr)
	_, _, err = unix.Recvfrom(socket, answer, unix.MSG_DONTWAIT)
	if errors.Is(err, unix.EAGAIN) {
		return nil
	}
	if err != nil {
		return err
	}

	errno := -int32(binary.NativeEndian.Uint32(answer[unix.SizeofNlMsghdr:]))
	return syscall.Errno(errno)
}
