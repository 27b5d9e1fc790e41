package wire

import (
	"encoding/json"
	"errors"
	"net/netip"
	"os"
	"path/filepath"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/inet"
)

// Record has the fields of server.Attachment, which documents them.
type Record struct {
	Network      string         `json:"network"`
	ContainerID  string         `json:"containerID"`
	IfName       string         `json:"ifname"`
	NetNS        string         `json:"netns"`
	PodNamespace string         `json:"podNamespace,omitempty"`
	PodName      string         `json:"podName,omitempty"`
	PodUID       string         `json:"podUID,omitempty"`
	Link         string         `json:"link,omitempty"`
	MAC          string         `json:"mac,omitempty"`
	Addresses    []netip.Prefix `json:"addresses,omitempty"`
	LinkIndex    int            `json:"linkIndex,omitempty"`

	Annotations map[string]string `json:"annotations,omitzero"`
}

// Stored is the content of a record's file.
type Stored struct {
	Record
	Boot string `json:"boot,omitempty"` // the kernel's boot_id, without which LinkIndex means nothing
}

// Describe returns the record for an ADD with a prevResult. Only the agent adds LinkIndex.
func Describe(r *cni.Request[struct{}], netns string) Record {
	a := Record{Network: r.Network, ContainerID: r.ContainerID, IfName: r.IfName, NetNS: netns}
	a.PodNamespace, _ = r.Args.Get("K8S_POD_NAMESPACE")
	a.PodName, _ = r.Args.Get("K8S_POD_NAME")
	a.PodUID, _ = r.Args.Get("K8S_POD_UID")
	a.Annotations = namedAnnotations(r)

	prev := r.PrevResult
	a.Addresses = prev.Addresses(-1) // those without an interface
	index := slices.IndexFunc(prev.Interfaces, func(i cni.Interface) bool { return i.Name == r.IfName && i.Sandbox != "" })
	if index < 0 {
		return a
	}
	a.MAC = inet.MAC(prev.Interfaces[index].MAC).String()
	a.Addresses = append(prev.Addresses(index), a.Addresses...)

	// The host-side interface is listed directly before the container's, or else directly after it.
	for _, i := range []int{index - 1, index + 1} {
		if a.Link == "" && i >= 0 && i < len(prev.Interfaces) && prev.Interfaces[i].Sandbox == "" {
			a.Link = prev.Interfaces[i].Name
		}
	}
	return a
}

// namedAnnotations returns the annotations that "agent" names in the configuration, with "" for one that the pod lacks.
// The result is nil if it names none, and empty if the runtime passes none.
func namedAnnotations(r *cni.Request[struct{}]) map[string]string {
	var config struct {
		Agent struct{ Annotations []string }
	}
	_ = json.Unmarshal(r.RawConfig, &config) // The plugin has refused another type.
	if len(config.Agent.Annotations) == 0 {
		return nil
	}

	named := map[string]string{}
	if all := r.Pod().Annotations; all != nil {
		for _, key := range config.Agent.Annotations {
			named[key] = all[key]
		}
	}
	return named
}

// Records is a directory with a file for each attachment.
type Records string

// File returns the path of a record.
func (dir Records) File(key Key) string { return filepath.Join(string(dir), key.String()+".json") }

// Write returns when the record is on disk.
func (dir Records) Write(r Stored) error { return dir.write(r, disk.Replace) }

// WriteUnsynced is Write for a record that matters only while its pod runs. A power cut may leave it empty.
func (dir Records) WriteUnsynced(r Stored) error { return dir.write(r, disk.ReplaceUnsynced) }

func (dir Records) write(r Stored, replace func(_, _ string, _ []byte, _ os.FileMode) error) error {
	content, err := json.Marshal(r)
	if err != nil {
		return err
	}

	if err := disk.MakeDir(string(dir), 0o700); err != nil {
		return err
	}
	key := KeyOf(r.Network, r.ContainerID, r.IfName)
	return replace(dir.File(key), key.String()+".*.tmp", append(content, '\n'), 0o600)
}

// Remove removes some records and their incomplete files.
func (dir Records) Remove(unwanted func(Key) bool) error {
	all, err := FilesByKey(string(dir), "") // with any suffix
	removed := false
	for key, files := range all {
		if !unwanted(key) {
			continue
		}
		for _, file := range files {
			err = errors.Join(err, os.RemoveAll(file)) // which accepts a missing file
		}
		removed = true
	}

	if removed {
		err = errors.Join(err, disk.SyncDir(string(dir)))
	}
	return err
}

// Stale selects the attachments that a GC does not list.
func Stale(r *cni.Request[struct{}]) func(Key) bool {
	network := digest(r.Network)
	valid := map[Key]bool{}
	for _, v := range r.Valid {
		valid[KeyOf(r.Network, v.ContainerID, v.IfName)] = true
	}
	return func(key Key) bool { return key.Network == network && !valid[key] }
}

// InOwnNetNS replaces the namespace for a handler that does not enter it: a [cni.Plugin] refuses a path
// that it cannot see.
func InOwnNetNS(inv cni.Invocation) cni.Invocation {
	if inv.NetNS != "" {
		inv.NetNS = "/proc/thread-self/ns/net"
	}
	return inv
}
