package attach

import (
	"errors"
	"fmt"
)

// ErrGone means that an interface, namespace, cgroup or array does not exist, or that another tool detached the program.
var ErrGone = errors.New("the hook point is gone")

// ErrTaken means that a foreign program has the place.
var ErrTaken = errors.New("another program has the place")

// PointError is an error at a hook point.
type PointError struct {
	Point Point
	Err   error
}

func (e *PointError) Error() string { return fmt.Sprintf("%v: %v", e.Point, e.Err) }

// Unwrap returns Err.
func (e *PointError) Unwrap() error { return e.Err }
