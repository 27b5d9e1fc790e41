package overlaytest

import (
	"context"

	"golang.org/x/sys/unix"
)

// checkFailedWrite also accepts a backend that succeeds, for example through another process.
func checkFailedWrite(w *network) {
	a, _ := w.idleNode()
	engine := a.agent.engine
	running := w.spawn("the engine", func(ctx context.Context) error {
		return a.unprivileged(func() error { return engine.Run(ctx) })
	})

	w.eventually("return an error for a write without CAP_NET_ADMIN", func() error {
		if firstFailure(engine.Status()) != nil {
			return nil
		}
		return a.agent.pendingWrites()
	})
	w.must(w.stopTask(running), "run the engine")
}

// checkAbsentDelete removes a peer whose routes another program has deleted, before the engine has noticed.
func checkAbsentDelete(w *network) {
	a, b := w.node(), w.node()
	bare := a.objects()
	w.join(a, b)
	a.agent.verify()

	_ = w.stopTask(a.agent.watching) // its error has a case of its own
	w.must(each(a.objects().since(bare).routes, a.conn.DelRoute), "delete the routes")

	a.agent.failedWrite.Store(nil)
	w.leave(b)
	if failed := a.agent.failedWrite.Load(); failed != nil {
		w.Fatalf("Delete must return nil for an absent key: %v", failed)
	}
	w.must(w.stopTask(a.agent.running), "run the engine") // other routes stay deleted until a resync
}

func checkFailedCleanup(w *network) {
	a, bare := w.installedNode()
	if a.unprivileged(func() error { return a.agent.backend.Cleanup(w.Context()) }) == nil {
		w.must(a.differs(bare), "Cleanup without CAP_NET_ADMIN returned nil")
	}
}

// unprivileged calls fn in the namespace, on a thread without CAP_NET_ADMIN.
func (s *namespace) unprivileged(fn func() error) error {
	return s.ns.Do(func() error {
		header := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
		var all [2]unix.CapUserData
		s.must(unix.Capget(&header, &all[0]), "read the capabilities")

		fewer := all
		fewer[0].Effective &^= 1 << unix.CAP_NET_ADMIN
		s.must(unix.Capset(&header, &fewer[0]), "drop CAP_NET_ADMIN")
		defer func() { s.must(unix.Capset(&header, &all[0]), "restore CAP_NET_ADMIN") }()

		return fn()
	})
}
