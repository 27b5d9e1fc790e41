package wireguard

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"

	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// headStart is how long a node lets its peers go first when it rotates its key. They all see the new key at the same
// time, and two handshakes that cross each other both fail; see [handshaker].
const headStart = 2 * stagger

// observeKey compares the key file with the device's key and the published one, and caches the device's public key.
// Without the file it returns nothing, so that the engine creates the key.
func (k *kernel) observeKey(context.Context) (map[string]identity, error) {
	has, err := k.settings()
	if err != nil {
		return nil, err
	}
	public := has.secret.public()
	k.public.Store(&public)

	current, err := readSecret(k.config.KeyFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	next, err := readNext(k.config.KeyFile)
	if err != nil {
		return nil, err
	}

	have := identity{Published: publishedKey(k.wanted.localNode())}
	have.Flaws.add(current.public() != public, "not on the device")
	have.Flaws.add(current.loose, "open to other users")
	have.Flaws.add(next.key != nil && next.public() == have.Published, "not rotated yet")
	return map[string]identity{k.config.KeyFile: have}, nil
}

// readNext returns the zero secret unless a rotation is pending.
func readNext(keyFile string) (secret, error) {
	next, err := readSecret(nextOf(keyFile))
	if errors.Is(err, fs.ErrNotExist) {
		return secret{}, nil
	}
	return next, err
}

// writeKey changes the file before the device, so that a restart never returns to an earlier key.
func (k *kernel) writeKey(ctx context.Context, _ *hostnet.Conn, w reconcile.Write[string, identity]) error {
	has, err := k.settings()
	if err != nil {
		return err
	}

	if err := restoreKeyFile(w.Key, has.secret); err != nil {
		return err
	}
	if err := promoteNextKey(ctx, w.Key, w.Desired.Published); err != nil {
		return err
	}

	current, err := readSecret(w.Key)
	if err != nil {
		return err
	}
	if current.loose {
		if err := os.Chmod(w.Key, 0o600); err != nil {
			return fmt.Errorf("protect key: %w; give the file the mode 0600", err)
		}
	}
	k.keyWritten.Store(true)

	public := current.public()
	if public == has.secret.public() {
		return nil
	}

	if _, _, err := k.requireDevice(); err != nil {
		return err
	}
	if err := k.configure(wgtypes.Config{PrivateKey: current.key}); err != nil {
		return err
	}

	k.public.Store(&public)
	k.handshaker.request(keysOf(has.peers)...)
	return nil
}

// restoreKeyFile creates the key file if it is missing. It prefers the device's key to a new one, because the peers
// know it.
func restoreKeyFile(keyFile string, ofDevice secret) error {
	if _, err := os.Stat(keyFile); errors.Is(err, fs.ErrNotExist) && ofDevice.key != nil {
		return storeSecret(keyFile, ofDevice)
	}
	return makeSecret(keyFile)
}

// promoteNextKey makes the next key the current one, if it is the published one.
func promoteNextKey(ctx context.Context, keyFile, published string) error {
	next, err := readNext(keyFile)
	if err != nil || next.key == nil || next.public() != published {
		return err
	}

	if !wait.Sleep(ctx, headStart) {
		return ctx.Err()
	}

	if err := removeLeftovers(keyFile); err != nil { // first, because the rename tells Rotate's caller that all is done
		return fmt.Errorf("rotate key: %w", err)
	}
	if err := os.Rename(nextOf(keyFile), keyFile); err != nil {
		return fmt.Errorf("rotate key: %w", err)
	}
	return disk.SyncDir(filepath.Dir(keyFile))
}

// ownKey returns the public key of the device, or "".
func (k *kernel) ownKey() string {
	if public := k.public.Load(); public != nil {
		return *public
	}
	return ""
}

// watchKeyFiles calls changed after each change of the key files, until ctx ends. seen is their state at the start.
func (k *kernel) watchKeyFiles(ctx context.Context, seen [2]disk.Identity, changed func()) {
	k.tidyKeyFiles()
	for wait.Tick(ctx, pollFiles) {
		if written, current := k.keyWritten.Swap(false), k.keyFiles(); written || current != seen {
			seen = current
			k.tidyKeyFiles()
			changed()
		}
	}
}

// tidyKeyFiles removes what a crash has left, and records the use of the key. It is not a part of the key's target,
// because a full or read-only disk must not stop the tunnel.
func (k *kernel) tidyKeyFiles() {
	_ = removeLeftovers(k.config.KeyFile) // a rotation and Cleanup report the error
	_ = recordUse(k.config.KeyFile)       // the target reports an unreadable key
}

// keyFiles returns a value that changes with the key files.
func (k *kernel) keyFiles() (state [2]disk.Identity) {
	for i, path := range []string{k.config.KeyFile, nextOf(k.config.KeyFile)} {
		if info, err := os.Stat(path); err == nil {
			state[i], _ = disk.Identify(info)
		}
	}
	return state
}
