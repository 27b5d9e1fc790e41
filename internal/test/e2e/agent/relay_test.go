package agent

import (
	"context"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// A relay is the way from one host to the API server, like a load balancer on its loopback.
type relay struct {
	down   atomic.Bool  // new connections are closed
	delay  atomic.Int64 // of each part of an answer, in nanoseconds
	bytes  atomic.Int64 // of all answers
	frozen sync.RWMutex // while it is locked, neither answers nor the end of a connection pass
	open   sync.Map     // the keys are the connections
}

func (r *relay) serve(ctx context.Context, l net.Listener, dial func() (net.Conn, error)) {
	context.AfterFunc(ctx, func() { _ = l.Close() })
	for {
		near, err := l.Accept()
		if err != nil {
			return
		}
		go r.forward(near, dial)
	}
}

func (r *relay) forward(near net.Conn, dial func() (net.Conn, error)) {
	defer near.Close()
	r.open.Store(near, nil)
	defer r.open.Delete(near)
	if r.down.Load() {
		return
	}
	far, err := dial()
	if err != nil {
		return
	}
	go func() {
		_, _ = io.Copy(far, near)
		_ = far.Close()
	}()
	for part := make([]byte, 2048); err == nil; {
		var n int
		n, err = far.Read(part)
		r.bytes.Add(int64(n))
		time.Sleep(time.Duration(r.delay.Load()))
		r.frozen.RLock()
		_, _ = near.Write(part[:n]) // the other direction notices a failure
		r.frozen.RUnlock()
	}
}

// cut closes the present connections.
func (r *relay) cut() {
	for near := range r.open.Range {
		_ = near.(net.Conn).Close()
	}
}

// disconnect also closes new connections, until down is reset.
func (r *relay) disconnect() {
	r.down.Store(true)
	r.cut()
}

// freeze hides the API server without an error. thaw drops the connections with their pending answers.
func (r *relay) freeze() (thaw func()) {
	r.frozen.Lock()
	return func() {
		r.cut()
		r.frozen.Unlock()
	}
}
