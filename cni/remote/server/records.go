package server

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote/internal/wire"
	"github.com/cnikit/cnikit/internal/disk"
)

// record is the outcome of reading the file of a key.
type record struct {
	key wire.Key
	Attachment
	err error // matches fs.ErrNotExist if the agent was killed before the file was complete
}

// Attachments returns the records, sorted by network, container and interface name. With an error for
// unreadable files it still returns the other records. Any process may call it at any time.
func (n *Notices) Attachments() ([]Attachment, error) {
	records, err := n.records()
	var all []Attachment
	for _, r := range records {
		if r.err == nil {
			all = append(all, r.Attachment)
		} else if !errors.Is(r.err, fs.ErrNotExist) {
			err = errors.Join(err, r.err)
		}
	}
	slices.SortFunc(all, func(a, b Attachment) int {
		return cmp.Or(cmp.Compare(a.Network, b.Network), cmp.Compare(a.ContainerID, b.ContainerID),
			cmp.Compare(a.IfName, b.IfName))
	})
	return all, err
}

func (n *Notices) records() ([]record, error) {
	files, err := wire.FilesByKey(n.Dir, "")
	var records []record
	for key := range files {
		a, err := n.read(key)
		records = append(records, record{key, a, err})
	}
	return records, err
}

func (n *Notices) file(key wire.Key) string { return wire.Records(n.Dir).File(key) }

func (n *Notices) read(key wire.Key) (a Attachment, err error) {
	content, err := os.ReadFile(n.file(key))
	if err != nil {
		return a, err
	}
	if json.Unmarshal(content, &a) != nil || a.key() != key {
		return Attachment{}, fmt.Errorf("the record %s %w", n.file(key), wire.ErrDamaged)
	}
	return a, nil
}

// writable reports a directory in which every ADD would fail.
func (n *Notices) writable() error {
	probe := filepath.Join(n.Dir, ".probe")
	err := disk.MakeDir(n.Dir, 0o700)
	if err == nil {
		err = os.WriteFile(probe, nil, 0o600)
	}
	if err == nil {
		err = os.RemoveAll(probe)
	}
	if err != nil {
		return cni.Errorf(cni.CodeNotAvailable, "the node agent cannot record attachments: %w", err)
	}
	return nil
}
