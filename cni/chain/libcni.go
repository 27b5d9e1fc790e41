package chain

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/internal/ordered"
)

// libcniCache is the directory "results" of libcni, with one file for each finished ADD.
type libcniCache string

func libcniCacheIn(dir string) libcniCache { return libcniCache(filepath.Join(dir, "results")) }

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

// errLibcniUnavailable reports that libcni's cache cannot take a file: we may not write there, or the name is taken or
// too long.
var errLibcniUnavailable = errors.New("libcni's cache is not available")

// create stores a finished ADD, and returns when it is on disk. It never replaces a file, which would be another
// attachment's.
func (c libcniCache) create(r record) error {
	data, err := encodeLibcni(r)
	if err != nil {
		return err
	}

	// The ADD has gone ahead even if it could not create the directory.
	if err := makeDir(string(c)); isReadOnly(err) {
		return fmt.Errorf("%w: %w", errLibcniUnavailable, err)
	}

	path := c.path(r.key())
	switch err := c.link(path, data); {
	case errors.Is(err, fs.ErrExist):
		return fmt.Errorf("%w: %s exists", errLibcniUnavailable, path)
	case errors.Is(err, syscall.ENAMETOOLONG):
		return fmt.Errorf("%w: %s is too long", errLibcniUnavailable, path)
	case isReadOnly(err), errors.Is(err, errors.ErrUnsupported): // a file system without hard links reports either
		return fmt.Errorf("%w: %w", errLibcniUnavailable, err)
	case err != nil:
		return err
	}
	return disk.SyncDir(string(c))
}

// link makes a whole file appear at path, unless the name exists.
func (c libcniCache) link(path string, data []byte) error {
	// libcni takes every file here for an attachment, whatever its name, but it skips directories.
	staging, err := os.MkdirTemp(string(c), sharedTemporaryPattern)
	if err != nil {
		return disk.HideTemporary(path, err)
	}
	defer os.RemoveAll(staging) //nolint:errcheck // otherwise GC removes it

	staged, err := disk.StageIn(staging, path, temporaryPattern, bytes.NewReader(data), 0o600)
	if err != nil {
		return err
	}

	// Unlike a rename, a link fails if the name exists. No lock covers that: the other attachment has its own.
	return disk.HideTemporary(path, os.Link(staged, path))
}

const libcniKind = "cniCacheV1"

// libcniRecord is the content of a file of libcni.
type libcniRecord struct {
	Kind           string                     `json:"kind"`
	ContainerID    string                     `json:"containerId"`
	Config         []byte                     `json:"config"`
	IfName         string                     `json:"ifName"`
	NetworkName    string                     `json:"networkName"`
	NetNS          string                     `json:"netns,omitempty"`
	CNIArgs        [][2]string                `json:"cniArgs,omitempty"`
	CapabilityArgs map[string]json.RawMessage `json:"capabilityArgs,omitempty"`
	Result         json.RawMessage            `json:"result,omitempty"`

	Extension *libcniExtension `json:"cnikit,omitempty"` // nil if libcni wrote the file
}

// libcniExtension has the parts of a record that libcni's format lacks. libcni ignores it.
type libcniExtension struct {
	CNIVersion string          `json:"cniVersion"`       // of the ADD
	Config     json.RawMessage `json:"config,omitempty"` // the list of the ADD, if libcni gets a changed one
	Identity   *identity       `json:"netnsIdentity,omitempty"`
	IfIndex    int             `json:"ifIndex,omitempty"`
	Nonce      string          `json:"nonce"`
}

// encodeLibcni returns a finished ADD in libcni's format.
func encodeLibcni(r record) ([]byte, error) {
	l, err := parse(r.Config)
	if err != nil {
		return nil, err
	}

	f := libcniRecord{
		Kind: libcniKind, NetworkName: r.Network, ContainerID: r.ContainerID, IfName: r.IfName, NetNS: r.NetNS,
		Config: r.Config, CapabilityArgs: r.Capabilities, Result: r.Result,
		Extension: &libcniExtension{CNIVersion: r.CNIVersion, Identity: r.Identity, IfIndex: r.IfIndex, Nonce: r.Nonce},
	}
	for _, arg := range r.args {
		f.CNIArgs = append(f.CNIArgs, [2]string{arg.Key, arg.Value})
	}

	// CRI-O deletes with the cached list, and libcni would choose its highest version, which a plugin lacks.
	if r.CNIVersion != l.Version() {
		f.Config = l.source.Without("cniVersions").With("cniVersion", ordered.Quote(r.CNIVersion)).Encode()
		f.Extension.Config = r.Config
	}

	// Before 1.2, libcni ignores cniVersions, and fails DEL if the result says 1.1.0. In later releases both versions
	// are one type.
	if r.CNIVersion == "1.1.0" && l.source.Text("cniVersion") != "1.1.0" {
		f.Result = labeled(r.Result, "1.0.0")
	}
	return ordered.Marshal(f)
}

// labeled returns a result with another cniVersion, without converting it. An invalid result is returned unchanged.
func labeled(result json.RawMessage, version string) json.RawMessage {
	o, err := ordered.Parse(result)
	if err != nil {
		return result
	}
	return o.With("cniVersion", ordered.Quote(version)).Encode()
}

// readLibcni reads a file of the kind cniCacheV1, or a file of the older format, which has only the result.
func readLibcni(path string) (*record, error) {
	data, err := readFile(path)
	if errors.Is(err, syscall.EISDIR) { // as for libcni
		return nil, ErrNotAttached
	}
	if err != nil {
		return nil, err
	}

	var f libcniRecord
	switch err := json.Unmarshal(data, &f); {
	case err != nil:
		return nil, fmt.Errorf("%w: %s: %w", ErrDamaged, path, err)
	case f.Kind == "":
		f.Result = data
	case f.Kind != libcniKind:
		return nil, fmt.Errorf("%w: %s: its format is %q, but only %s is supported",
			ErrDamaged, path, document.Short(f.Kind), libcniKind)
	}
	return f.record(), nil
}

func (f libcniRecord) record() *record {
	r := &record{
		Network: f.NetworkName, ContainerID: f.ContainerID, IfName: f.IfName, NetNS: f.NetNS,
		Capabilities: f.CapabilityArgs, Config: f.Config, Result: f.Result,
	}
	for _, pair := range f.CNIArgs {
		r.args = append(r.args, cni.Arg{Key: pair[0], Value: pair[1]})
	}

	ours := f.Extension
	if ours == nil {
		result, _ := ordered.Parse(f.Result) // checked when it is used
		r.CNIVersion = cmp.Or(result.Text("cniVersion"), firstVersion)
		r.lacksDropIns = true
		return r
	}

	r.CNIVersion = ours.CNIVersion
	r.Result = labeled(f.Result, ours.CNIVersion)
	r.Identity = ours.Identity
	r.IfIndex = ours.IfIndex
	r.Nonce = ours.Nonce
	if ours.Config != nil {
		r.Config = ours.Config
	}
	return r
}
