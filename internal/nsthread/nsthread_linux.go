package nsthread

import (
	"fmt"
	"io/fs"
	"runtime"
	"runtime/debug"
	"syscall"
)

// Path is the network namespace of the calling thread. /proc/self would be the namespace of the main thread.
const Path = "/proc/thread-self/ns/net"

// Enter moves the calling thread to an open network namespace. Call it inside [Run].
func Enter(namespace int) error {
	// setns(2) needs CAP_SYS_ADMIN even if the thread stays where it is.
	var here, there syscall.Stat_t
	if syscall.Stat(Path, &here) == nil && syscall.Fstat(namespace, &there) == nil && here.Ino == there.Ino {
		return nil
	}

	if _, _, errno := syscall.Syscall(sysSetns, uintptr(namespace), syscall.CLONE_NEWNET, 0); errno != 0 {
		return errno
	}
	return nil
}

// outcome is the result of a function, or its panic.
type outcome struct {
	err      error
	returned bool
	panicked any    // the value, nil for Goexit
	stack    []byte // of the panic
}

// Run runs fn, which may change the network namespace of its thread, on a locked
// thread and restores the namespace of that thread. A panic or Goexit in fn continues in the caller.
func Run(fn func() error) error {
	done := make(chan outcome, 1)
	go threadMain(fn, done)
	o := <-done

	switch {
	case o.returned:
		return o.err
	case o.panicked != nil:
		panic(fmt.Sprintf("%v\n\nin the network namespace:\n%s", o.panicked, o.stack))
	default:
		runtime.Goexit()
		return nil
	}
}

// threadMain leaves the thread locked if it cannot restore the namespace; the Go
// runtime then ends the thread. It never uses the main thread: the runtime would keep
// that thread, and /proc/PID/ns/net would show the wrong namespace.
func threadMain(fn func() error, done chan<- outcome) {
	runtime.LockOSThread()
	if syscall.Gettid() == syscall.Getpid() {
		// While this goroutine holds the main thread, the new one must run on another.
		inner := make(chan outcome, 1)
		go threadMain(fn, inner)
		done <- <-inner
		runtime.UnlockOSThread()
		return
	}

	home, err := syscall.Open(Path, syscall.O_RDONLY|syscall.O_CLOEXEC, 0)
	if err != nil {
		runtime.UnlockOSThread()
		done <- outcome{err: &fs.PathError{Op: "open network namespace", Path: Path, Err: err}, returned: true}
		return
	}

	var o outcome
	defer func() {
		if !o.returned {
			o.panicked = recover()
			if o.panicked != nil {
				o.stack = debug.Stack()
			}
		}

		if Enter(home) == nil {
			runtime.UnlockOSThread()
		}
		_ = syscall.Close(home)
		done <- o
	}()

	o.err = fn()
	o.returned = true
}
