// Package echo has the commands that stand in for tools which the agent's image lacks: echo, the server and the client
// in the test pods of kubectl-cnikit, and wait, which keeps an uninstall pod running.
package echo

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"time"

	"github.com/cnikit/cnikit/internal/wait"
)

const (
	attemptTime = 2 * time.Second
	pause       = 200 * time.Millisecond
	bulkBytes   = 64 << 10 // fits into the sockets' buffers, so the client can write it all before it reads
)

// serve listens on the addresses and echoes what clients send, until ctx ends or the lifetime is over.
func serve(ctx context.Context, addresses []string, lifetime time.Duration) error {
	var running sync.WaitGroup
	defer running.Wait()
	ctx, cancel := context.WithTimeout(ctx, lifetime)
	defer cancel()

	for _, address := range addresses {
		listener, err := net.Listen("tcp", address)
		if err != nil {
			return err
		}
		context.AfterFunc(ctx, func() { _ = listener.Close() })

		running.Go(func() {
			for ctx.Err() == nil {
				conn, err := listener.Accept()
				if err != nil {
					wait.Sleep(ctx, pause)
					continue
				}
				running.Go(func() { mirror(ctx, conn) })
			}
		})
	}

	<-ctx.Done()
	return nil
}

func mirror(ctx context.Context, conn net.Conn) {
	stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
	defer stop()
	_, _ = io.Copy(conn, conn) // the client reports failures
	_ = conn.Close()
}

// A result is the outcome for an address or a name. Released versions of kubectl-cnikit read its keys.
type result struct {
	Connected bool     `json:"connected,omitempty"` // small packets pass, so an error concerns the large ones
	Addresses []string `json:"addresses,omitempty"` // of a name, or of the API server
	Error     string   `json:"error,omitempty"`
}

// tryAll connects to the addresses and looks up the names, all at once. Each step may take the timeout.
func tryAll(ctx context.Context, addresses, names []string, timeout time.Duration) map[string]result {
	var running sync.WaitGroup
	var mu sync.Mutex
	results := map[string]result{}
	start := func(targets []string, try func(context.Context, string, time.Duration) (result, error)) {
		for _, target := range targets {
			running.Go(func() {
				r, err := try(ctx, target, timeout)
				if err != nil {
					r.Error = err.Error()
				}

				mu.Lock()
				defer mu.Unlock()
				results[target] = r
			})
		}
	}

	start(addresses, connect)
	start(names, resolve)
	running.Wait()
	return results
}

// tryAPI connects to the API server at the address that the kubelet gives each pod. It completes a TLS handshake,
// because a proxy may accept a connection that it cannot forward.
func tryAPI(ctx context.Context, timeout time.Duration) result {
	host, port := os.Getenv("KUBERNETES_SERVICE_HOST"), os.Getenv("KUBERNETES_SERVICE_PORT")
	if host == "" || port == "" {
		return result{Error: "KUBERNETES_SERVICE_HOST or KUBERNETES_SERVICE_PORT is not set; run this in a pod"}
	}

	// Test pods lack the cluster's CA. They send no request, so the server's identity does not matter.
	dialer := tls.Dialer{Config: &tls.Config{InsecureSkipVerify: true}}
	err := retry(ctx, timeout, func(ctx context.Context) error {
		conn, err := dialer.DialContext(ctx, "tcp", net.JoinHostPort(host, port))
		if err == nil {
			_ = conn.Close()
		}
		return err
	})
	if err != nil {
		return result{Addresses: []string{host}, Error: "no TLS connection: " + err.Error()}
	}
	return result{Addresses: []string{host}, Connected: true}
}

// retry repeats an attempt until it succeeds or the timeout passes. Each attempt is short, because a connection that
// began before its Service existed is never DNATed.
func retry(ctx context.Context, timeout time.Duration, attempt func(context.Context) error) error {
	for end := time.Now().Add(timeout); ; {
		limited, cancel := context.WithTimeout(ctx, attemptTime)
		err := attempt(limited)
		cancel()
		if err == nil || time.Now().After(end) || !wait.Sleep(ctx, pause) {
			return err
		}
	}
}

func resolve(ctx context.Context, name string, timeout time.Duration) (r result, err error) {
	err = retry(ctx, timeout, func(ctx context.Context) (err error) {
		r.Addresses, err = net.DefaultResolver.LookupHost(ctx, name)
		return err
	})
	return r, err
}

// connect tests the path to an echo server with one byte, a full-size segment and bulk data. r.Connected is set once
// the first byte has returned, even if a larger exchange fails.
func connect(ctx context.Context, address string, timeout time.Duration) (r result, err error) {
	var conn net.Conn
	err = retry(ctx, timeout, func(ctx context.Context) (err error) {
		conn, err = new(net.Dialer).DialContext(ctx, "tcp", address)
		return err
	})
	if err != nil {
		return r, err
	}
	defer conn.Close() //nolint:errcheck // the answers prove the writes
	stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
	defer stop()

	// Bulk data alone proves little: virtual links pass it as offloaded packets, whatever their MTU.
	for _, size := range []int{1, fullSegment(conn.LocalAddr().(*net.TCPAddr).IP), bulkBytes} {
		if err := exchange(conn, size, timeout); err != nil {
			return r, fmt.Errorf("send and receive %d bytes: %w", size, err)
		}
		r.Connected = true
	}
	return r, nil
}

func exchange(conn net.Conn, size int, timeout time.Duration) error {
	if err := conn.SetDeadline(time.Now().Add(timeout)); err != nil {
		return err
	}

	data := make([]byte, size)
	if _, err := conn.Write(data); err != nil {
		return err
	}
	_, err := io.ReadFull(conn, data)
	return err
}

// fullSegment returns the payload that fills one packet on the interface with the address.
func fullSegment(local net.IP) int {
	headers := 20 + 32 // IPv4, and TCP with timestamps
	if local.To4() == nil {
		headers = 40 + 32
	}

	links, _ := net.Interfaces() // on error, fall back on bulkBytes
	for _, link := range links {
		addresses, _ := link.Addrs()
		for _, a := range addresses {
			if prefix, ok := a.(*net.IPNet); ok && prefix.IP.Equal(local) {
				return link.MTU - headers
			}
		}
	}
	return bulkBytes
}
