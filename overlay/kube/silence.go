package kube

import (
	"context"
	"fmt"
	"io"
	"time"
)

// limitSilence returns the context for a streamed list. It ends with ctx, or if the API server sends nothing for listTimeout
// before the list is complete. The reflector then continues with a plain list.
func (n *nodes) limitSilence(ctx context.Context) context.Context {
	ctx, cancel := context.WithCancelCause(ctx)
	heard := make(chan struct{}, 1)
	go func() {
		for silent := false; !n.health.isListed(); {
			if silent {
				cancel(fmt.Errorf("the API server has sent nothing for %v", listTimeout))
			}
			select {
			case <-ctx.Done():
				return
			case <-heard:
			case <-time.After(listTimeout):
				silent = true
			}
		}
	}()
	return context.WithValue(ctx, heardKey{}, heard)
}

// heardKey is the key of the channel that transport notifies of each part of an answer.
type heardKey struct{}

// heardBody is the body of an answer that notifies a channel of each read.
type heardBody struct {
	io.ReadCloser
	heard chan struct{}
}

// Read implements [io.Reader].
func (b heardBody) Read(p []byte) (int, error) {
	defer notify(b.heard)
	return b.ReadCloser.Read(p)
}
