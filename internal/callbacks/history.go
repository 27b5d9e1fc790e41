package callbacks

import "context"

// History says what the skel callbacks of an executable have done so far. They run one at a time, so it needs no lock.
type History struct {
	// Executable is true if the process serves only this invocation.
	Executable bool

	// DelFailed is true if a DEL callback has failed without asking for a retry. Its error then goes to the runtime
	// as it would with skel: at once, and in its own words.
	DelFailed bool

	Deleted []any // the DEL calls that have succeeded, and that a retry skips
	Locks   []int // the descriptors that the last callback has left locked
}

type historyKey struct{}

// WithHistory returns the context for the one invocation of an executable.
func WithHistory(ctx context.Context) context.Context {
	return context.WithValue(ctx, historyKey{}, &History{Executable: true})
}

// HistoryOf returns the executable's history, or an empty one in a program that serves many invocations.
func HistoryOf(ctx context.Context) *History {
	if h, ok := ctx.Value(historyKey{}).(*History); ok {
		return h
	}
	return &History{}
}
