package cni

import (
	"errors"
	"io"
	"strings"
)

// rewordDelError rewords errors that containerd takes for a successful DEL. containerd
// searches the error for "not found", and for "no such file or directory" when the
// container's namespace is gone. It then forgets the attachment, whose remaining
// resources leak.
func rewordDelError(text string) string {
	return strings.NewReplacer(
		"not found", "missing", "Not found", "Missing", "Not Found", "Missing", "NOT FOUND", "MISSING",
		"no such file or directory", "the path does not exist", "No such file or directory", "The path does not exist",
	).Replace(text)
}

// stderr returns the writer for a command's standard error. A runtime that has to kill a
// plugin reports this output as the error, so it needs rewordDelError too.
func (c Command) stderr(w io.Writer) io.Writer {
	if c == CommandDel {
		return delWriter{w}
	}
	return w
}

// delWriter applies rewordDelError to the text that passes through it.
type delWriter struct{ w io.Writer }

func (d delWriter) Write(p []byte) (int, error) {
	if _, err := io.WriteString(d.w, rewordDelError(string(p))); err != nil {
		return 0, err
	}
	return len(p), nil
}

// reworded returns the error of a DEL without the words that containerd takes for success, for callers in this process,
// which get it without [Main]. It matches the same errors as err. The errors of other commands are returned unchanged.
func (c Command) reworded(err error) error {
	if c != CommandDel || err == nil || rewordDelError(err.Error()) == err.Error() {
		return err
	}

	if !errors.As(err, new(*Error)) {
		return rewordedError{err}
	}
	e := *AsError(err)
	e.Msg = rewordDelError(e.Msg)
	e.Details = rewordDelError(e.Details)
	return &e
}

// rewordedError rewords an error that no plugin has reported, and that must therefore not become an [*Error].
type rewordedError struct{ err error }

func (e rewordedError) Error() string { return rewordDelError(e.err.Error()) }

func (e rewordedError) Unwrap() error { return e.err }
