package server

import (
	"cmp"
	"context"
	"os"
	"time"

	"github.com/cnikit/cnikit/cni/remote/internal/wire"
	"github.com/cnikit/cnikit/internal/wait"
)

// pruneRecords removes the records of attachments that are gone, until ctx ends. Handlers get the context work.
func (a *agent) pruneRecords(ctx, work context.Context) {
	if a.Notices == nil || a.Gone == nil || a.Resync < 0 {
		return
	}

	for wait.Sleep(ctx, cmp.Or(a.Resync, time.Minute)) {
		files, _ := wire.FilesByKey(a.Notices.Dir, ".json") // STATUS reports an unusable directory
		for key := range files {
			if ctx.Err() != nil {
				return
			}
			if err := a.prune(work, key); err != nil {
				a.Log.Warn("the record of a deleted pod stays until the next resync", "error", err)
			}
		}
	}
}

// prune removes one record if its attachment is gone. It needs no fsync, because a record that returns is pruned again.
func (a *agent) prune(ctx context.Context, key wire.Key) (err error) {
	defer a.recoverPanic(&err)

	if a.locks.tryLock(key) != nil { // a request for this attachment is running
		return nil
	}
	defer a.locks.unlock(key)

	pod := a.Notices.read(key)
	if pod.err != nil || !a.Gone(pod.Attachment) {
		return nil // a damaged record does not say whether its pod runs
	}

	ctx, cancel := context.WithTimeout(ctx, a.Timeout)
	defer cancel()
	if err := a.Notices.links().notify(ctx, a.Notices.Removed, pod); err != nil {
		return err
	}
	return os.RemoveAll(a.Notices.file(key)) // a gated plugin may have removed it
}
