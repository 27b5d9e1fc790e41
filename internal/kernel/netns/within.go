package netns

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
