// Command knock is a pod whose first act is a request. It sends its first argument by UDP and by TCP to
// each address of the other arguments, and ends a second later, whatever the answers are. With
// STAY set, it waits for a signal instead.
package main

import (
	"log/slog"
	"net"
	"os"
	"os/signal"
	"syscall"
	"time"
)

func main() {
	for _, address := range os.Args[2:] {
		for _, network := range []string{"udp", "tcp"} {
			go send(network, address, os.Args[1])
		}
	}
	if os.Getenv("STAY") == "" {
		time.Sleep(time.Second)
		return
	}
	end := make(chan os.Signal, 1)
	signal.Notify(end, syscall.SIGTERM)
	<-end
}

func send(network, address, text string) {
	conn, err := net.Dial(network, address)
	if err == nil {
		_, err = conn.Write([]byte(text))
		_ = conn.Close() // the text is in the kernel
	}
	slog.Info("request", "network", network, "address", address, "error", err)
}
