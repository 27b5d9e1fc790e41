package netns

import "errors"

// ErrNotNetNS means that a path exists but is not a network namespace: a plain file,
// the leftover mount point of a namespace that was unmounted, or a namespace of
// another kind.
var ErrNotNetNS = errors.New("not a network namespace")

// Within runs fn in the namespace at a path, like [NS.Do]. With an empty path it only calls fn.
func Within(path string, fn func() error) error {
	if path == "" {
		return fn()
	}

	ns, err := Open(path)
	if err != nil {
		return err
	}
	defer func() { _ = ns.Close() }()

	return ns.Do(fn)
}
