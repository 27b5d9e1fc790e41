package fromskel

import (
	"fmt"
	"io"
	"math"
	"os"

	"golang.org/x/sys/unix"
)

// redirect redirects the descriptor of standard output to memory, for this process and its children,
// until restore returns the text. It does not change os.Stdout, which other goroutines may read. A pipe would not work:
// a process that outlives the callback would hold it open.
func redirect() (restore func() []byte, err error) {
	stdout := int(os.Stdout.Fd())
	fd, err := unix.MemfdCreate("stdout", unix.MFD_CLOEXEC) // since Linux 3.17
	if err != nil {
		return nil, fmt.Errorf("create in-memory file: %w", err)
	}
	memory := os.NewFile(uintptr(fd), "stdout")

	saved, err := unix.FcntlInt(uintptr(stdout), unix.F_DUPFD_CLOEXEC, 3) // 3: above the standard streams
	if err == nil {
		if err = unix.Dup3(fd, stdout, 0); err != nil {
			_ = unix.Close(saved)
		}
	}
	if err != nil {
		_ = memory.Close()
		return nil, fmt.Errorf("duplicate the descriptor: %w", err)
	}

	return func() []byte {
		_ = unix.Dup3(saved, stdout, 0)
		_ = unix.Close(saved)

		printed, _ := io.ReadAll(io.NewSectionReader(memory, 0, math.MaxInt64))
		_ = memory.Close()
		return printed
	}, nil
}
