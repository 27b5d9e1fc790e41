package cni

import "errors"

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
