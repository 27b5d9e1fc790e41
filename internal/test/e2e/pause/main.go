// Command pause is the program of a pod's sandbox: it waits for a signal to end, and
// reaps the orphans of a pod's containers if they share its PID namespace.
package main

import (
	"os"
	"os/signal"
	"syscall"
)

func main() {
	// A signal is lost if its channel is full, so the signals to end have a channel of
	// their own.
	end := make(chan os.Signal, 1)
	signal.Notify(end, syscall.SIGINT, syscall.SIGTERM)
	child := make(chan os.Signal, 1)
	signal.Notify(child, syscall.SIGCHLD)
	reap() // the kernel does not report children that ended before
	for {
		select {
		case <-end:
			return
		case <-child:
			reap()
		}
	}
}

// reap collects every child that has ended; one signal may stand for several.
func reap() {
	for {
		pid, err := syscall.Wait4(-1, nil, syscall.WNOHANG, nil)
		if err != nil || pid <= 0 {
			return
		}
	}
}
