package overlaytest

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// A trial records the end of a case instead of ending the test.
type trial struct {
	testing.TB
	ctx      context.Context
	cleanups []func()
	failure  string
}

func (t *trial) Context() context.Context { return t.ctx }
func (t *trial) Cleanup(fn func())        { t.cleanups = append(t.cleanups, fn) }
func (t *trial) Skip(...any)              { runtime.Goexit() }
func (t *trial) Fatal(args ...any)        { t.Fatalf("%s", fmt.Sprint(args...)) }
func (t *trial) Fatalf(format string, args ...any) {
	t.failure = fmt.Sprintf(format, args...)
	runtime.Goexit()
}

// try runs a case and returns its failure, or "".
func try(t *testing.T, limit time.Duration, run func(caseEnv)) string {
	ctx, cancel := context.WithCancel(t.Context())
	tr, done := &trial{TB: t, ctx: ctx}, make(chan struct{})
	go func() {
		defer close(done)
		run(caseEnv{tr, limit})
	}()
	<-done
	cancel()
	for _, fn := range slices.Backward(tr.cleanups) {
		fn()
	}
	return tr.failure
}

// mustFail runs a case with little patience. A busy machine can then cause another failure, or hide a forbidden act,
// so it repeats the case until the failure is the expected one.
func mustFail(t *testing.T, says string, run func(caseEnv)) {
	t.Helper()
	err := retry(patience, func() error {
		if failure := try(t, 50*time.Millisecond, run); failure == "" || !strings.Contains(failure, says) {
			return fmt.Errorf("the failure is %q, want one with %q", failure, says)
		}
		return nil
	})
	require.NoError(t, err)
}

func mustPass(t *testing.T, rule string, run func(caseEnv)) {
	t.Helper()
	assert.Empty(t, try(t, patience, run), rule)
}
