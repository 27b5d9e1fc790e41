package flannel

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/ipam/hostlocal"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
)

// pluginType is the name of flannel's plugin, and of its directories.
const pluginType = "flannel"

// A Conflist has the keys of flannel's configuration that decide where its pods are, with their defaults.
type Conflist struct {
	Path       string `json:"-"`
	Name, Type string
	Delegate   struct {
		Type, Bridge string
		MTU          int
	}
	IPAM    struct{ Type, DataDir string }
	Plugins []Conflist
}

// findConflist returns the first file of a directory that begins with flannel's plugin, or nil.
func findConflist(dir string) *Conflist {
	entries, _ := os.ReadDir(dir) // the agent reports a directory that it cannot use
	for _, e := range entries {
		path := filepath.Join(dir, e.Name())
		if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() ||
			!slices.Contains([]string{".conf", ".conflist", ".json"}, filepath.Ext(path)) {
			continue
		}

		var whole Conflist
		text, _ := os.ReadFile(path)
		_ = json.Unmarshal(text, &whole) // a key with another JSON type belongs to another plugin

		// Take the first plugin of a conflist, or else the file's only plugin.
		if f := append(whole.Plugins, whole)[0]; f.Type == pluginType {
			f.Path, f.Name = path, whole.Name
			f.Delegate.Type = cmp.Or(f.Delegate.Type, "bridge")
			f.Delegate.Bridge = cmp.Or(f.Delegate.Bridge, "cni0")
			f.IPAM.Type = cmp.Or(f.IPAM.Type, "host-local")
			f.IPAM.DataDir = cmp.Or(f.IPAM.DataDir, hostlocal.DefaultDataDir)
			return &f
		}
	}
	return nil
}

func removeFile(path string) error {
	if err := os.Remove(path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// recordsDir is /var/lib/cni/flannel by default. There flannel's plugin stores the configuration of each ADD under the
// ID of the container. Its DEL does nothing without that file.
func (c Config) recordsDir() string { return filepath.Join(filepath.Dir(c.Files.DataDir), pluginType) }

// subnetFile is /run/flannel/subnet.env by default.
func (c Config) subnetFile() string {
	return filepath.Join(filepath.Dir(c.Files.RunDir), pluginType, "subnet.env")
}

// env has the values of subnet.env. They are zero without that file, as before flanneld has started.
type env struct {
	networks, subnets []netip.Prefix
	mtu               int
	keepsSources      bool // flannel does not masquerade
}

func readEnv(path string) (e env) {
	text, _ := os.ReadFile(path)
	for line := range strings.FieldsSeq(string(text)) {
		switch key, value, _ := strings.Cut(line, "="); key {
		case "FLANNEL_NETWORK", "FLANNEL_IPV6_NETWORK":
			e.networks = appendPrefixes(e.networks, value)
		case "FLANNEL_SUBNET", "FLANNEL_IPV6_SUBNET":
			e.subnets = appendPrefixes(e.subnets, value)
		case "FLANNEL_MTU":
			e.mtu, _ = strconv.Atoi(value)
		case "FLANNEL_IPMASQ":
			e.keepsSources = value == "false"
		}
	}
	return e
}

func appendPrefixes(to []netip.Prefix, list string) []netip.Prefix {
	for text := range strings.SplitSeq(list, ",") {
		if p, err := netip.ParsePrefix(text); err == nil {
			to = append(to, p.Masked())
		}
	}
	return to
}

// removeFiles removes the records of deleted pods, and the plugin after the last record. CRI-O deletes a pod with the
// plugins of its ADD, and containerd with ours, which leave the record.
func (c Config) removeFiles(ctx context.Context, oldPods int) error {
	records, err := os.ReadDir(c.recordsDir())
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	var leased map[string]bool
	if len(records) > 0 {
		if leased, err = c.containers(ctx); err != nil {
			return err
		}
	}

	err = removeFile(c.subnetFile())
	inUse := func(record fs.DirEntry) bool { return leased[record.Name()] }
	needed := slices.ContainsFunc(records, inUse)
	if oldPods > 0 && !needed { // their leases belong to another network
		return err
	}

	for _, record := range slices.DeleteFunc(records, inUse) {
		err = errors.Join(err, removeFile(filepath.Join(c.recordsDir(), record.Name())))
	}

	if needed || c.Files.BinDir == "" {
		return err
	}
	return errors.Join(err, removeFile(filepath.Join(c.Files.BinDir, pluginType)))
}

// containers returns the IDs of the containers with a lease.
func (c Config) containers(ctx context.Context) (map[string]bool, error) {
	leases, err := host.Leases(ctx, c.Files.DataDir, c.Files.Network)
	ids := map[string]bool{}
	for _, lease := range leases {
		if host.IsPlain(lease.Owner.ContainerID) {
			ids[lease.Owner.ContainerID] = true
		}
	}
	return ids, err
}

// CanHandBack returns an error unless flannel can attach pods, and the node sends all packets by flannel's routes.
func (c Config) CanHandBack() error {
	f := findConflist(c.Files.Dir)
	if f == nil {
		return fmt.Errorf("%s has no flannel conflist; install flannel first; see %s", c.Files.Dir, Page)
	}
	return cmp.Or(c.mismatches(*f), sendsByFlannel(c.Files.Device))
}

// HandBack writes flannel's record for each pod that lacks one, so that flannel's DEL frees the pod.
func (c Config) HandBack(ctx context.Context) error {
	ids, err := c.containers(ctx)
	if err != nil {
		return err
	}

	// host-local releases leases by their owner, so any valid subnet will do.
	record, _ := json.Marshal(map[string]any{ // cannot fail for strings
		"cniVersion": "0.3.1", "name": c.Files.Network, "type": "bridge", "bridge": c.Files.Bridge,
		"ipam": map[string]string{"type": "host-local", "dataDir": c.Files.DataDir, "subnet": "192.0.2.0/24"},
	})

	if err := os.MkdirAll(c.recordsDir(), 0o700); err != nil {
		return err
	}
	for id := range ids {
		path := filepath.Join(c.recordsDir(), id)
		if _, missing := os.Lstat(path); missing != nil {
			err = errors.Join(err, install.WriteFile(path, install.File{Content: record, Mode: 0o600}))
		}
	}
	return err
}
