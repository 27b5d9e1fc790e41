package uninstall

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/cnikit/cnikit/internal/foreign"
	"github.com/cnikit/cnikit/overlay"
)

// removeSecondary uninstalls a secondary agent. It has no conflist to take away, but its plugins attach no pod once its
// networks are gone.
func (r removal) removeSecondary(ctx context.Context) error {
	if err := r.obstacles(); err != nil {
		return fmt.Errorf("nothing is removed: %w", err)
	}
	defer r.printRemoved(r.inventory())

	err := errors.Join(r.RemoveFeatures(ctx, ""), r.removeBackend(ctx))
	err = errors.Join(err, r.removeRemoteDir(), r.removeStatus(ctx))
	if r.CacheFile != "" {
		err = errors.Join(err, overlay.RemoveCache(r.CacheFile))
	}
	if filepath.Base(r.Files.RunDir) == r.Files.Network { // Any other directory is the operator's.
		_ = os.Remove(r.Files.RunDir) // It stays unless it is empty.
	}
	foreign.RemoveEmpty()

	// An ADD may have been under way when the agent stopped.
	return r.removePlugins(ctx, errors.Join(err, r.obstacles()))
}
