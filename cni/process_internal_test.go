package cni

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
)

// failing is a handler whose attempts take some time and return the errors in order,
// and then repeat the last one.
type failing struct {
	errs     []error
	takes    time.Duration
	attempts int
}

func (f *failing) Handle(ctx context.Context, _ Invocation) ([]byte, error) {
	f.attempts++
	select {
	case <-ctx.Done():
	case <-time.After(f.takes):
	}
	return nil, f.errs[min(f.attempts, len(f.errs))-1]
}

func TestDelIsTriedAgain(t *testing.T) {
	busy, broken := Errorf(CodeTryAgain, "busy"), errors.New("broken")
	missing := maskNotFound(fmt.Errorf("plugin host-local: %w", ErrPluginNotFound)) // as a handler returns it
	for name, c := range map[string]struct {
		command  Command
		handler  failing
		limit    time.Duration // of the caller
		attempts int
		took     time.Duration
		want     error
	}{
		"success":      {CommandDel, failing{errs: []error{nil}}, 0, 1, 0, nil},
		"passes":       {CommandDel, failing{errs: []error{busy, broken, busy, nil}}, 0, 4, 700 * time.Millisecond, nil},
		"stays busy":   {CommandDel, failing{errs: []error{busy}}, 0, 13, 9500 * time.Millisecond, busy},
		"stays broken": {CommandDel, failing{errs: []error{broken}}, 0, 4, 700 * time.Millisecond, broken},
		"a disk that is full": {
			CommandDel, failing{errs: []error{syscall.ENOSPC}}, 0, 4, 700 * time.Millisecond, syscall.ENOSPC,
		},
		"a configuration that is wrong": {CommandDel, failing{errs: []error{&FieldError{}}}, 0, 1, 0, &FieldError{}},
		"a delegate being replaced": {
			CommandDel, failing{errs: []error{missing, nil}}, 0, 2, 100 * time.Millisecond, nil,
		},
		"the caller's time": {CommandDel, failing{errs: []error{busy}}, time.Second, 4, 700 * time.Millisecond, busy},
		"slow, as one that tries itself": {
			CommandDel, failing{errs: []error{busy}, takes: 6 * time.Second}, 0, 1, 6 * time.Second, busy,
		},
		"slow, and worth another": {
			CommandDel, failing{errs: []error{busy, nil}, takes: 2 * time.Second}, 0, 2, 6 * time.Second, nil,
		},
		"ADD": {CommandAdd, failing{errs: []error{busy}}, 0, 1, 0, busy},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ctx, began := t.Context(), time.Now()
				if c.limit > 0 {
					limited, cancel := context.WithTimeout(ctx, c.limit)
					defer cancel()
					ctx = limited
				}
				_, err := retryDel{&c.handler}.Handle(ctx, Invocation{Command: c.command})
				assert.Equal(t, c.want, err)
				assert.Equal(t, c.attempts, c.handler.attempts)
				assert.Equal(t, c.took, time.Since(began))
			})
		})
	}
	t.Run("a signal ends the waiting", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithCancel(t.Context())
			began := time.Now()
			time.AfterFunc(2*time.Second, cancel)
			_, err := retryDel{&failing{errs: []error{busy}}}.Handle(ctx, Invocation{Command: CommandDel})
			assert.Equal(t, busy, err)
			assert.Equal(t, 2*time.Second, time.Since(began))
		})
	})
}

// skel never reads the request of VERSION, so scripts leave standard input open.
func TestVersionWithoutARequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		stdin, open := io.Pipe()
		defer open.Close()

		var stdout strings.Builder
		p := Process{Env: []string{"CNI_COMMAND=VERSION"}, Stdin: stdin, Stdout: &stdout}
		assert.Zero(t, p.Run(t.Context(), Plugin[struct{}]{
			Add: func(context.Context, *Request[struct{}]) (*Result, error) { return &Result{}, nil },
			Del: NoState[struct{}], Check: NoState[struct{}], Status: Ready[struct{}], GC: NoState[struct{}],
		}.Handler()))
		assert.Contains(t, stdout.String(), "supportedVersions")
	})
}

func TestThePluginOfAnExecutable(t *testing.T) {
	first, second, exact := &failing{}, &failing{}, &failing{}
	for _, c := range []struct {
		plugins    Builtin
		executable string
		want       Handler
	}{
		{Builtin{"b-loopback": second, "a-loopback": first}, "b-loopback", second},
		{Builtin{"b-loopback": second, "a-loopback": first}, "loopback", first},
		{Builtin{"a-loopback": first, "loopback": exact}, "loopback", exact},
		{Builtin{"a-bridge": first}, "loopback", nil},
		{Builtin{"a-bridge": first}, "bridge", nil},
	} {
		for range 20 { // the order of a map varies
			got, ok := c.plugins.forExecutable(c.executable)
			assert.Equal(t, c.want != nil, ok, c.executable)
			assert.True(t, c.want == got, "%s among %v", c.executable, c.plugins)
		}
	}
}
