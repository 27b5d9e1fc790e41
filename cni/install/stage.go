package install

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"io"
	"os"
	"slices"

	"github.com/cnikit/cnikit/internal/disk"
)

// stage copies the source into a temporary file beside its destination: containerd does not notice a file that is moved
// in from another directory, and a rename does not cross file systems.
func (s *programs) stage(ctx context.Context, name string, want program, r record) (string, error) {
	if err := s.beforeChange("stage"); err != nil {
		return "", err
	}
	if staged, ok := s.stageLink(ctx, name, want, r); ok {
		return staged, nil
	}

	// A copy that has begun is finished, or a node that is too slow for the deadline would start over forever.
	if err := ctx.Err(); err != nil {
		return "", err
	}
	source, err := os.Open(s.sourcePath(name))
	if err != nil {
		return "", err
	}
	defer func() { _ = source.Close() }() // read only

	hash := sha256.New()
	hashing := io.TeeReader(source, hash)
	staged, err := disk.Stage(s.path(name), "."+name+tempMark+"*", hashing, executable)
	if err != nil {
		return "", err
	}
	if hex.EncodeToString(hash.Sum(nil)) != want.digest {
		_ = os.Remove(staged) // best effort; we report the mismatch instead
		return "", fmt.Errorf("%s changed while it was copied; will retry", source.Name())
	}

	if info, err := os.Stat(staged); err == nil { // so that its other names can link to it without hashing it again
		s.digests.remember(info, cachedDigest{digest: want.digest, version: want.version})
	}
	return staged, nil
}

// stageLink makes the temporary file a hard link to an installed program of the same source, if there is one.
func (s *programs) stageLink(ctx context.Context, name string, want program, r record) (staged string, ok bool) {
	if s.fallback || isCommonName(name) {
		return "", false
	}

	source, _ := os.Stat(s.sourcePath(name)) // the copy reports the error
	for _, twin := range s.names {
		twinSource, _ := os.Stat(s.sourcePath(twin))
		if isCommonName(twin) || !os.SameFile(source, twinSource) {
			continue
		}

		there, _ := s.inspect(ctx, twin, r) // nil after an error
		if there != nil && there.ownership == ours && want.equal(*there) {
			staged = s.path("." + name + tempMark + rand.Text())
			return staged, os.Link(s.path(twin), staged) == nil // some file systems lack links
		}
	}
	return "", false
}

// isCommonName reports whether other packages install a program of this name. Such a program must not be a hard link,
// because their cp would overwrite all of its names.
func isCommonName(name string) bool {
	return slices.Contains([]string{
		"bandwidth", "bridge", "dhcp", "dummy", "firewall", "flannel", "host-device", "host-local", "ipvlan", "loopback",
		"macvlan", "portmap", "ptp", "sbr", "static", "tap", "tuning", "vlan", "vrf",
	}, name)
}
