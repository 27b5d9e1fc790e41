package cni

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"strings"
	"sync"
	"time"
)

// pipe copies an output stream of a process and its children to a writer. We don't use the
// pipes of os/exec, because it waits for a blocked writer, and loses unread output when it
// times out on an overloaded machine.
type pipe struct {
	to          io.Writer // never fails
	read, write *os.File
	copied      chan struct{} // closed when the copying has ended
}

func openPipe(to io.Writer) (*pipe, error) {
	read, write, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	return &pipe{to: to, read: read, write: write, copied: make(chan struct{})}, nil
}

// startCopying must be called after cmd.Start. It closes our write end, so that only the
// process holds one. If the process did not start, it closes the whole pipe instead.
func (p *pipe) startCopying(started bool) {
	_ = p.write.Close()
	if !started {
		_ = p.read.Close()
		return
	}

	go func() {
		defer close(p.copied)
		// The struct hides WriteTo, which would allocate a larger buffer.
		if _, err := io.CopyBuffer(p.to, struct{ io.Reader }{p.read}, make([]byte, 4096)); err != nil {
			_, _ = p.to.Write(unread(p.read))
		}
	}()
}

// wait reports whether copying finishes within the limit. If not, copying stops once the data
// that is already in the pipe has been drained.
func (p *pipe) wait(limit time.Duration) bool {
	select {
	case <-p.copied:
		return true
	case <-time.After(limit):
	}

	if p.read.SetReadDeadline(time.Now()) != nil {
		_ = p.read.Close()
	}
	return false
}

// maxOutput is far above the size of a result: an interface, an address and a route take 300
// bytes.
const maxOutput = 16 << 20

// output buffers a plugin's standard output, and stops the plugin when the output is
// too long.
type output struct {
	kept    bytes.Buffer
	cancel  context.CancelFunc
	tooLong bool
}

func (o *output) Write(p []byte) (int, error) {
	o.tooLong = o.tooLong || o.kept.Len()+len(p) > maxOutput
	if o.tooLong {
		o.cancel()
		return len(p), nil
	}
	return o.kept.Write(p)
}

// tail copies text to a writer and keeps the end of it for an error message.
type tail struct {
	w io.Writer // used by Write only

	mu   sync.Mutex
	kept []byte
}

const tailSize = 2048

// Write never fails: a plugin must not die because its log cannot be written.
func (t *tail) Write(p []byte) (int, error) {
	t.keep(p)

	_, err := t.w.Write(p)
	if err != nil && !errors.Is(err, io.ErrShortWrite) {
		t.w = io.Discard
	}
	return len(p), nil
}

func (t *tail) keep(p []byte) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.kept = append(t.kept, p...)
	if drop := len(t.kept) - tailSize; drop > 0 {
		t.kept = append(t.kept[:0], t.kept[drop:]...)
	}
}

func (t *tail) String() string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return strings.TrimSpace(strings.ToValidUTF8(string(t.kept), ""))
}
