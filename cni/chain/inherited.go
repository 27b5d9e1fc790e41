package chain

import (
	"cmp"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/ordered"
)

// inherited is the cache of a program that attached containers before this one. Its methods work like the
// methods of cache.
type inherited interface {
	load(key) (*record, error)
	listOf(containerID string) ([]entry, error)
	remove(key) error
}

// multusCache is the directory in which Multus stores the networks of each container before it attaches them through
// libcni. We need these files for attachments whose libcni cache file is missing or partly written.
type multusCache string

// onlyPlanned reports whether Multus has listed the attachment but not created it: the namespace of the ADD, at path,
// lacks the interface.
func (r *record) onlyPlanned(path string) bool {
	return r.ofMultus && r.hostRefs().absentFrom(path)
}

// delegate is one network in a Multus cache file.
type delegate struct {
	*record
	source ordered.Object
}

// read returns the networks of a container. It ignores files of other formats, because the directory may
// have other uses.
func (c multusCache) read(containerID string) ([]delegate, error) {
	path := filepath.Join(string(c), containerID)
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() || info.Size() > maxAttachments {
		return nil, nil
	}

	data, err := readFile(path)
	if err != nil && !errors.Is(err, ErrNotAttached) {
		return nil, err
	}

	var items []json.RawMessage
	if json.Unmarshal(data, &items) != nil {
		return nil, nil
	}

	delegates := make([]delegate, len(items))
	for i, item := range items {
		delegates[i] = parseDelegate(containerID, i, item)
		if !delegates[i].key().valid() {
			return nil, nil
		}
	}
	return delegates, nil
}

// parseDelegate reads the i-th network of a container. If the item is invalid, so is the key of the result.
func parseDelegate(containerID string, i int, item json.RawMessage) delegate {
	o, _ := ordered.Parse(item)
	var config []byte
	_ = json.Unmarshal(o.Get("Bytes"), &config)
	network, _ := networkName(config)

	ifName := "eth0" // not stored; Kubernetes always asks for this name
	if i > 0 {
		ifName = "net" + strconv.Itoa(i)
	}

	r := &record{
		Network: network, ContainerID: containerID, IfName: cmp.Or(o.Text("ifnameRequest"), ifName),
		Config: config, Incomplete: true, Capabilities: map[string]json.RawMessage{}, ofMultus: true,
	}
	for capability, stored := range map[string]string{
		"mac": "macRequest", "ips": "ipRequest", "infinibandGUID": "infinibandGUIDRequest", "deviceID": "deviceID",
	} {
		if value := o.Get(stored); value != nil {
			r.Capabilities[capability] = value
		}
	}
	return delegate{r, o}
}

func (c multusCache) load(k key) (*record, error) {
	delegates, err := c.read(k.containerID)
	for _, d := range delegates {
		if d.key() == k {
			return d.record, nil
		}
	}
	return nil, cmp.Or(err, ErrNotAttached)
}

func (c multusCache) listOf(containerID string) ([]entry, error) {
	files, err := readDir(string(c))
	var entries []entry
	for _, f := range files {
		if !strings.Contains(f.Name(), containerID) {
			continue
		}

		path := filepath.Join(string(c), f.Name())
		delegates, err := c.read(f.Name())
		if err != nil {
			entries = append(entries, entry{file: path, err: err})
		}
		for _, d := range delegates {
			entries = append(entries, entry{key: d.key(), file: path, record: d.record})
		}
	}
	return entries, err
}

// remove rewrites the file without k. The other networks get explicit interface names, because the default depends
// on the position.
func (c multusCache) remove(k key) error {
	delegates, err := c.read(k.containerID)
	var rest []json.RawMessage
	for _, d := range delegates {
		if d.key() != k {
			rest = append(rest, d.source.With("ifnameRequest", ordered.Quote(d.IfName)).Encode())
		}
	}
	if len(rest) == len(delegates) {
		return err
	}

	path := filepath.Join(string(c), k.containerID)
	if len(rest) == 0 {
		return disk.Remove(path)
	}

	data, err := ordered.Marshal(rest)
	if err != nil {
		return err
	}
	return disk.Replace(path, sharedTemporaryPattern, data, 0o600)
}
