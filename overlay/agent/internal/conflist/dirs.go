package conflist

import (
	"cmp"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"syscall"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/ipam/hostlocal"
	"github.com/cnikit/cnikit/ipam/plugin"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/reconcile"
)

// lockDir is where the plugins create the node's lock; see netif.Namespace.Lock.
const lockDir = "/run/cnikit"

// A writtenDir is a directory without which no ADD succeeds.
type writtenDir struct {
	path, content string
	onlyLocks     bool // its files are empty, and the plugins do without them if it is read-only
}

// LeaseDir returns the data directory of the plugin's IPAM, or "" unless that uses the format of host-local.
func (k Keys) LeaseDir(network string) string {
	config := plugin.Config{IPAM: plugin.IPAM{Type: k.IPAM.Type, DataDir: k.IPAM.DataDir}}
	if !config.UsesStore(network) {
		return ""
	}
	return cmp.Or(k.IPAM.DataDir, hostlocal.DefaultDataDir)
}

// writtenDirs returns the directories that each ADD with a conflist writes, as far as the agent knows its plugins.
func (k *Keeper) writtenDirs(conflist []byte) (dirs []writtenDir) {
	if conflist == nil {
		return nil
	}

	for _, p := range KeysOf(conflist) {
		dataDir := p.LeaseDir(k.Network)
		if dataDir != "" {
			dirs = append(dirs, writtenDir{path: filepath.Join(dataDir, k.Network), content: "leases"})
		}
		if dataDir != "" && p.IPAM.Type != "host-local" {
			dirs = append(dirs, writtenDir{path: filepath.Join(dataDir, ".cnikit", k.Network), content: "leases"})
		}
		if p.Notify == NoticesType {
			dirs = append(dirs, writtenDir{path: RecordsDir(k.DataDir, k.Network), content: "pod records"})
		}

		if !k.IsBridgeOrPTP(p.Type) {
			continue
		}
		if p.RulesDir != "" && p.writesRules() { // a combined plugin has the key for its host ports, too
			dirs = append(dirs, writtenDir{path: p.RulesDir, content: "records of rules"})
		}
		dirs = append(dirs, writtenDir{path: lockDir, content: "locks", onlyLocks: true})
	}

	for _, dir := range k.ResultDirs {
		if host.HasFile(dir, ".") { // otherwise it is not mounted, or the runtime has another one
			dirs = append(dirs, writtenDir{path: dir, content: "the runtime's results"})
		}
	}
	return dirs
}

// Unwritable returns a finding if an ADD with the desired conflist could not write its files.
func (k *Keeper) Unwritable() reconcile.Findings { return k.unwritableDirs(k.writtenDirs(k.Wanted())) }

// unwritableDirs returns a finding for the first directory with each kind of fault, because most share one disk.
func (k *Keeper) unwritableDirs(dirs []writtenDir) (found reconcile.Findings) {
	var causes []error
	for _, dir := range dirs {
		cause := k.disks.Check(dir.path, !dir.onlyLocks)
		harmless := dir.onlyLocks && !errors.Is(cause, syscall.ENOSPC)
		if cause == nil || harmless || slices.Contains(causes, cause) {
			continue
		}
		causes = append(causes, cause)

		fix := "make it a writable directory, and look for disk errors in the kernel's log"
		if errors.Is(cause, syscall.ENOSPC) || errors.Is(cause, syscall.EDQUOT) {
			fix = "free some space and inodes on that disk"
		}
		found = append(found, reconcile.Finding{
			Code: codes.DiskUnwritable, Subject: dir.path, Fix: fix,
			Message: fmt.Sprintf("no pod can start, because %s cannot be written to %s: %v", dir.content, dir.path, cause),
		})
	}
	return found
}
