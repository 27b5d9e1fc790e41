package chain

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/internal/ordered"
)

// inherited is the cache of a program that attached containers before this one. Its methods work like the
// methods of cache.
type inherited interface {
	load(key) (*record, error)
	listOf(containerID string) ([]entry, error)
	remove(key) error
}

// libcniCache is the directory "results" of libcni, with one file for each finished ADD.
type libcniCache string

// path returns the file of k. Other keys may have the same file, because the parts may contain hyphens.
func (c libcniCache) path(k key) string {
	return filepath.Join(string(c), k.network+"-"+k.containerID+"-"+k.ifName)
}

func (c libcniCache) load(k key) (*record, error) {
	r, err := readLibcni(c.path(k))
	switch {
	case err != nil:
		return nil, err
	case r.key() == key{}: // the older format stores only the result
		r.setKey(k)
	case r.key() != k:
		return nil, ErrNotAttached
	}
	return r, nil
}

func (c libcniCache) listOf(containerID string) ([]entry, error) {
	files, err := readDir(string(c))
	var entries []entry
	for _, f := range files {
		if !f.Type().IsRegular() || !strings.Contains(f.Name(), containerID) {
			continue
		}

		path := filepath.Join(string(c), f.Name())
		switch r, err := readLibcni(path); {
		case errors.Is(err, ErrNotAttached): // deleted since the listing
		case err != nil:
			entries = append(entries, entry{file: path, err: err})
		case !r.key().valid() || c.path(r.key()) != path:
			entries = append(entries,
				entry{file: path, err: fmt.Errorf("%w: %s does not name its attachment", ErrDamaged, path)})
		default:
			entries = append(entries, entry{key: r.key(), file: path, record: r})
		}
	}
	return entries, err
}

func (c libcniCache) remove(k key) error {
	switch _, err := c.load(k); {
	case errors.Is(err, ErrNotAttached):
		return nil
	case err != nil && !errors.Is(err, ErrDamaged):
		return err
	}
	return disk.Remove(c.path(k))
}

// readLibcni reads a file of the kind cniCacheV1, or a file of the older format, which has only the result.
func readLibcni(path string) (*record, error) {
	data, err := readFile(path)
	if err != nil {
		return nil, err
	}

	var f struct {
		Kind, NetworkName, ContainerID, IfName, NetNS string

		Config         []byte
		CNIArgs        [][2]string
		CapabilityArgs map[string]json.RawMessage
		Result         json.RawMessage
	}
	switch err := document.Unmarshal(data, &f); {
	case err != nil:
		return nil, fmt.Errorf("%w: %s: %w", ErrDamaged, path, err)
	case f.Kind == "":
		f.Result = data
	case f.Kind != "cniCacheV1":
		return nil, fmt.Errorf("%w: %s: its format is %q, but only cniCacheV1 is supported",
			ErrDamaged, path, document.Short(f.Kind))
	}

	result, _ := ordered.Parse(f.Result) // checked when it is used
	r := &record{
		Network: f.NetworkName, ContainerID: f.ContainerID, IfName: f.IfName, NetNS: f.NetNS, Capabilities: f.CapabilityArgs,
		CNIVersion: cmp.Or(result.Text("cniVersion"), firstVersion), Config: f.Config, Result: f.Result, lacksDropIns: true,
	}
	for _, pair := range f.CNIArgs {
		r.args = append(r.args, cni.Arg{Key: pair[0], Value: pair[1]})
	}
	return r, nil
}

// multusCache is the directory in which Multus stores the networks of each container before it attaches them through
// libcni. We need these files for attachments whose libcni cache file is missing or partly written.
type multusCache string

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
		Config: config, Incomplete: true, Capabilities: map[string]json.RawMessage{},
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
	return writeFile(path, data)
}
