package server

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"reflect"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote/internal/wire"
	"github.com/cnikit/cnikit/internal/disk"
)

// CodeNotRecorded is the code of CHECK for an attachment without a record.
const CodeNotRecorded cni.Code = 101

// CodeRefused in an error of [Notices].Added also fails the ADD of a pod that a remote.Gate lets pass. After any other
// error the plugin attaches such a pod without the agent.
const CodeRefused = wire.CodeRefused

// Attachment is the record of an interface of a container. Its JSON form is the content of its file.
type Attachment struct {
	Network     string `json:"network"`
	ContainerID string `json:"containerID"`
	IfName      string `json:"ifname"`
	NetNS       string `json:"netns"` // the path that the runtime uses; the agent may not see it

	// The pod is named by K8S_POD_NAMESPACE, K8S_POD_NAME and K8S_POD_UID of CNI_ARGS, if they are set.
	PodNamespace string `json:"podNamespace,omitempty"`
	PodName      string `json:"podName,omitempty"`
	PodUID       string `json:"podUID,omitempty"`

	// Link is the name of the host-side interface: the one that the result lists directly before the
	// container's, or else directly after it. It is empty if the result has neither.
	Link      string         `json:"link,omitempty"`
	MAC       string         `json:"mac,omitempty"` // of the container's interface
	Addresses []netip.Prefix `json:"addresses,omitempty"`
}

func (a Attachment) key() wire.Key { return wire.KeyOf(a.Network, a.ContainerID, a.IfName) }

// Notices keeps a record of each attachment on disk, and calls the agent's functions, which may be nil.
// A record is written before Added and removed after Removed, so Removed follows every Added, even if the
// agent is killed. Calls for one attachment do not overlap; either function may be called repeatedly.
type Notices struct {
	Dir string // holds the records; created if missing

	// Added prepares an attachment, for example with hooks and policies. The plugin waits for it. An error
	// fails the ADD, and Removed is called. Added is called again when the addresses arrive later (DHCP).
	Added func(context.Context, Attachment) error

	// Removed is called for DEL and GC; the link may be gone. An error fails the command and keeps the
	// record. If the record is damaged, only a DEL calls Removed, with just Network, ContainerID and IfName.
	Removed func(context.Context, Attachment) error

	// Check reports the loss of anything that Added has prepared.
	Check func(context.Context, Attachment) error
}

type request = cni.Request[struct{}]

func (n *Notices) handle(ctx context.Context, inv cni.Invocation) ([]byte, error) {
	return cni.Plugin[struct{}]{
		Type: "notices", AllowHostNetNS: true,
		Add: func(ctx context.Context, r *request) (*cni.Result, error) {
			return r.PrevResult, n.add(ctx, r, inv.NetNS)
		},
		Del: n.del, Check: n.check, GC: n.gc,
		Status: func(context.Context, *request) error { return n.checkWritable() },
	}.Handler().Handle(ctx, wire.InOwnNetNS(inv))
}

// add records the attachment and calls Added. A different or unreadable record under the same key is deleted first.
// If a repeated ADD fails, the earlier attachment stays.
func (n *Notices) add(ctx context.Context, r *request, netns string) error {
	if _, err := r.RequirePrevResult(); err != nil {
		return err
	}

	a := Attachment(wire.Describe(r, netns))
	old, err := n.read(a.key())
	repeated := err == nil && old.NetNS == a.NetNS && old.Link == a.Link && old.MAC == a.MAC
	if !repeated {
		if !errors.Is(err, fs.ErrNotExist) { // the runtime has omitted a DEL
			if err := n.del(ctx, r); err != nil {
				return err
			}
		}
		r.Undo("record of the attachment", func(ctx context.Context) error { return n.del(ctx, r) })
	}

	if !reflect.DeepEqual(old, a) { // a gated plugin may have written the record already
		if err := wire.Records(n.Dir).Write(wire.Record(a)); err != nil {
			return fmt.Errorf("record the attachment: %w", err)
		}
	}

	return notify(ctx, n.Added, a)
}

func identify(r *request) Attachment {
	return Attachment{Network: r.Network, ContainerID: r.ContainerID, IfName: r.IfName}
}

func (n *Notices) del(ctx context.Context, r *request) error {
	known := identify(r)
	a, err := n.read(known.key())
	if errors.Is(err, wire.ErrDamaged) {
		a, err = known, nil
	}
	return n.forget(ctx, record{known.key(), a, err})
}

// forget calls Removed for the readable records, and then removes the files of all in one pass over the directory.
func (n *Notices) forget(ctx context.Context, records ...record) error {
	var errs []error
	done := map[wire.Key]bool{}
	for _, r := range records {
		var err error
		if r.err == nil {
			err = notify(ctx, n.Removed, r.Attachment)
		} else if !errors.Is(r.err, fs.ErrNotExist) && !errors.Is(r.err, wire.ErrDamaged) {
			err = r.err
		}
		done[r.key] = err == nil
		errs = append(errs, err)
	}

	errs = append(errs, wire.Records(n.Dir).Remove(func(key wire.Key) bool { return done[key] }))
	return errors.Join(errs...)
}

func (n *Notices) check(ctx context.Context, r *request) error {
	a, err := n.read(identify(r).key())
	if err != nil {
		return cni.Errorf(CodeNotRecorded, "the node agent does not have a record of %s/%s (%w); attach the container again",
			r.ContainerID, r.IfName, err)
	}
	return notify(ctx, n.Check, a)
}

func (n *Notices) gc(ctx context.Context, r *request) error {
	stale := wire.Stale(r)
	records, err := n.records()
	records = slices.DeleteFunc(records, func(r record) bool { return !stale(r.key) })
	return errors.Join(err, n.forget(ctx, records...))
}

// Restore calls Added for each record, so that a new agent has the state of the earlier one. If gone
// reports true, it calls Removed and removes the record instead: runtimes omit DELs after a reboot. gone may
// be nil. Restore continues after errors and returns them joined. Call it in [Server].Start.
func (n *Notices) Restore(ctx context.Context, gone func(Attachment) bool) error {
	records, err := n.records()
	var ended, running []record
	for _, r := range records {
		switch {
		case errors.Is(r.err, fs.ErrNotExist), errors.Is(r.err, errBlank), r.err == nil && gone != nil && gone(r.Attachment):
			ended = append(ended, r)
		case r.err != nil:
			err = errors.Join(err, r.err)
		default:
			running = append(running, r)
		}
	}

	err = errors.Join(err, n.forget(ctx, ended...)) // first, because Added may read all records
	for _, r := range running {
		err = errors.Join(err, notify(ctx, n.Added, r.Attachment))
	}
	return err
}

func notify(ctx context.Context, fn func(context.Context, Attachment) error, a Attachment) error {
	if fn == nil {
		return nil
	}
	if err := fn(ctx, a); err != nil {
		return fmt.Errorf("attachment %s/%s in the node agent: %w", a.ContainerID, a.IfName, err)
	}
	return nil
}

// errBlank marks what a power cut leaves of the record of a gated plugin, which does not wait for the disk.
var errBlank = errors.New("it has no content")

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
	files, err := wire.FilesByKey(n.Dir, "") // with any suffix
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

	if len(bytes.Trim(content, "\x00")) == 0 {
		return a, fmt.Errorf("the record %s %w: %w", n.file(key), wire.ErrDamaged, errBlank)
	}
	if json.Unmarshal(content, &a) != nil || a.key() != key {
		return Attachment{}, fmt.Errorf("the record %s %w", n.file(key), wire.ErrDamaged)
	}
	return a, nil
}

// checkWritable returns an error if records cannot be written, which would fail every ADD.
func (n *Notices) checkWritable() error {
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
