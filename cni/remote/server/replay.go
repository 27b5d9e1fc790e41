package server

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote/internal/wire"
	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/wait"
)

const (
	// interval is the time between two scans of the queue. Plugins also queue DELs while the agent runs, if
	// it is slow or has just started.
	interval  = time.Second
	maxPause  = time.Minute // between two attempts of a DEL
	replayers = 8           // DELs mostly wait for the kernel and the disk
)

// retry is the state of an attachment with queued DELs.
type retry struct {
	running bool
	pause   time.Duration
	next    time.Time
}

// replay runs queued DELs until ctx ends. It calls replayed after one attempt of each DEL that was queued
// at the start.
func (a *agent) replay(ctx, work context.Context, replayed func()) {
	a.queue.Sweep()

	first := a.startDueDels(ctx, work)
	a.running.Go(func() {
		first.Wait()
		replayed()
	})

	for wait.Tick(ctx, interval) {
		a.startDueDels(ctx, work)
	}
}

// startDueDels starts the DELs that are due. A slow DEL frees its slot after an interval, so that it does not
// delay the other DELs.
func (a *agent) startDueDels(ctx, work context.Context) *sync.WaitGroup {
	var started sync.WaitGroup
	slots := make(chan struct{}, replayers)
	for key, files := range a.claimDue() {
		select {
		case slots <- struct{}{}:
		case <-ctx.Done():
			return &started
		}

		slot, free := context.WithTimeout(work, interval)
		context.AfterFunc(slot, func() { <-slots })

		started.Add(1)
		a.running.Go(func() {
			defer started.Done()
			defer free()
			a.attempt(work, key, files)
		})
	}
	return &started
}

// claimDue returns the queue files of the attachments whose backoff has expired, and marks them as running.
func (a *agent) claimDue() map[wire.Key][]string {
	files, err := a.queue.Files()
	if err != nil {
		a.Log.Error("the queue of DELs cannot be read", "error", err)
	}

	a.mu.Lock()
	defer a.mu.Unlock()

	maps.DeleteFunc(a.retries, func(key wire.Key, r *retry) bool { return !r.running && files[key] == nil })
	for key := range files {
		switch r := a.retries[key]; {
		case r == nil:
			a.retries[key] = &retry{running: true}
		case r.running || time.Now().Before(r.next):
			delete(files, key)
		default:
			r.running = true
		}
	}
	return files
}

// attempt runs an attachment's queued DELs under its lock, and extends its backoff.
func (a *agent) attempt(ctx context.Context, key wire.Key, files []string) {
	ctx, cancel := context.WithTimeout(ctx, a.Timeout)
	defer cancel()

	err := a.locks.lock(ctx, key)
	if err == nil {
		err = a.runFiles(ctx, files)
		a.locks.unlock(key)
	}
	if err != nil {
		a.Log.Warn("a queued DEL failed and will be retried", "error", err)
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	r := a.retries[key]
	*r = retry{next: time.Now().Add(r.pause), pause: min(2*r.pause+interval, maxPause)}
}

// drain runs the queued DELs of an attachment. The caller holds its lock.
func (a *agent) drain(ctx context.Context, key wire.Key) error {
	files, err := a.queue.Files()
	if err != nil {
		return err
	}
	return a.runFiles(ctx, files[key])
}

// runFiles runs one attachment's DELs in the order in which the runtime sent them. It continues after an error,
// so that one failing plugin does not keep another from releasing its address.
func (a *agent) runFiles(ctx context.Context, files []string) error {
	entries, err := a.read(files)
	slices.SortFunc(entries, func(x, y wire.Entry) int { return x.Queued.Compare(y.Queued) })
	for _, e := range entries {
		err = errors.Join(err, a.runEntry(ctx, e))
	}
	return err
}

// runEntry runs a DEL and removes its file. If a plugin has added a prevResult to the file meanwhile, which
// happens once at most, the DEL runs again.
func (a *agent) runEntry(ctx context.Context, e wire.Entry) error {
	if _, err := a.call(ctx, e.Request); err != nil && cni.AsError(err).Code != cni.CodeUnknownContainer {
		return fmt.Errorf("DEL of %s/%s: %w; to stop retrying, remove %s", e.ContainerID, e.IfName, err, e.File)
	}
	if current, err := wire.ReadEntry(e.File); err == nil && !bytes.Equal(current.Config, e.Config) {
		return a.runEntry(ctx, current)
	}

	a.Log.Info("a queued DEL is done", "service", e.Service, "container", e.ContainerID,
		"ifname", e.IfName, "queued", e.Queued)
	return disk.Remove(e.File)
}

// read returns the entries that this agent can serve.
func (a *agent) read(files []string) (entries []wire.Entry, failed error) {
	for _, file := range files {
		switch e, err := wire.ReadEntry(file); {
		case errors.Is(err, fs.ErrNotExist): // a request has run it meanwhile
		case errors.Is(err, wire.ErrDamaged):
			a.Log.Error("skipping a damaged queued DEL; GC will remove its attachment", "error", err)
			failed = errors.Join(failed, os.Rename(file, file+".damaged"))
		case err != nil:
			failed = errors.Join(failed, err)
		case a.service(e.Service) == nil:
			a.Log.Warn("keeping a queued DEL for a service that this agent does not provide", "service", e.Service, "file", file)
		default:
			entries = append(entries, e)
		}
	}
	return entries, failed
}
