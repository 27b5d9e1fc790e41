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

// Attachment is the record of an interface of a container. Its file has its JSON form, and the key "boot"
// with the ID of the boot to which LinkIndex belongs.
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

	// LinkIndex is the interface index of Link, by which eBPF programs know the attachment. Removed gets the index that
	// Added got, even if the link is gone by then. If a repeated ADD has replaced the link, Removed is called with the
	// old index, and then Added with the new one.
	//
	// It is 0 if there is no such link, and whenever the index could name another link: after a reboot, or if the kernel
	// has reused it. So delete nothing for 0. The functions that decide whether an attachment is gone always get 0.
	LinkIndex int `json:"linkIndex,omitempty"`

	// Annotations has what is known of the pod's annotations, as they were at its ADD. Whoever creates the pod chooses
	// them. The keys are those that the configuration lists in "agent": {"annotations": [...]}, which package
	// overlay/agent fills from Config.PodAnnotations.
	//
	//	value, known := a.Annotations[key]
	//
	// The value is "" if the pod has no such annotation, or an empty one. A key is absent if that is unknown, because the
	// key was not listed at the pod's ADD, or the runtime passes no annotations. Keep what you have for such a pod. The
	// map is nil if no key was listed then.
	Annotations map[string]string `json:"annotations,omitzero"`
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
	link, err := named(a)
	if err != nil {
		return err
	}

	links := n.links()
	old := n.read(a.key())
	sameIndex := old.index == 0 || links.recorded(old) == link.Index
	repeated := old.err == nil && old.NetNS == a.NetNS && old.Link == a.Link && old.MAC == a.MAC && sameIndex
	if !repeated {
		if !errors.Is(old.err, fs.ErrNotExist) { // the runtime has omitted a DEL
			if err := n.del(ctx, r); err != nil {
				return err
			}
		}
		r.Undo("record of the attachment", func(ctx context.Context) error { return n.del(ctx, r) })
	}

	// A gated plugin has written all but the index already, and does not wait for the disk either.
	known := repeated && reflect.DeepEqual(old.Attachment, a)
	write := wire.Records(n.Dir).Write
	if known {
		write = wire.Records(n.Dir).WriteUnsynced
	}

	a.LinkIndex = link.Index
	if !known || old.index != a.LinkIndex {
		if err := write(links.stored(a)); err != nil {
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
	old := n.read(known.key())
	if errors.Is(old.err, wire.ErrDamaged) {
		old = record{key: old.key, Attachment: known}
	}
	return n.forget(ctx, old)
}

// forget calls Removed for the readable records, and then removes the files of all in one pass over the directory.
func (n *Notices) forget(ctx context.Context, records ...record) error {
	var errs []error
	done := map[wire.Key]bool{}
	links := n.links()
	for _, r := range records {
		var err error
		if r.err == nil {
			err = links.notify(ctx, n.Removed, r)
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
	found := n.read(identify(r).key())
	if found.err != nil {
		return cni.Errorf(CodeNotRecorded, "the node agent does not have a record of %s/%s (%w); attach the container again",
			r.ContainerID, r.IfName, found.err)
	}
	return n.links().notify(ctx, n.Check, found)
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
	links := n.links()
	for _, r := range running {
		err = errors.Join(err, n.restore(ctx, links, r))
	}
	return err
}

// restore calls Added for a record. It first stores the index of the link if the record lacks it, as one of a gated
// plugin or an older agent does, or has that of an earlier link.
func (n *Notices) restore(ctx context.Context, links hostLinks, r record) error {
	a, err := links.present(r)
	if a.LinkIndex != 0 && a.LinkIndex != links.recorded(r) {
		if links.recorded(r) != 0 {
			err = links.notify(ctx, n.Removed, r)
		}
		if failed := wire.Records(n.Dir).Write(links.stored(a)); failed != nil {
			err = errors.Join(err, fmt.Errorf("record the index of %s: %w", a.Link, failed))
		}
	}
	return errors.Join(err, notify(ctx, n.Added, a)) // the pod runs in any case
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
	err error // matches fs.ErrNotExist if the agent was killed before the file was complete

	Attachment // without LinkIndex, which only [hostLinks] may fill in
	index      int
	boot       string
}

// Attachments returns the records, sorted by network, container and interface name. With an error for
// unreadable files it still returns the other records. Any process may call it at any time.
func (n *Notices) Attachments() ([]Attachment, error) {
	records, err := n.records()
	var all []Attachment
	links := n.links()
	for _, r := range records {
		if r.err == nil {
			a, _ := links.indexed(r) // a process that cannot read the links gets no index
			all = append(all, a)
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
		records = append(records, n.read(key))
	}
	return records, err
}

func (n *Notices) file(key wire.Key) string { return wire.Records(n.Dir).File(key) }

func (n *Notices) read(key wire.Key) record {
	content, err := os.ReadFile(n.file(key))
	if err != nil {
		return record{key: key, err: err}
	}

	if len(bytes.Trim(content, "\x00")) == 0 {
		return record{key: key, err: fmt.Errorf("the record %s %w: %w", n.file(key), wire.ErrDamaged, errBlank)}
	}
	var s wire.Stored
	if json.Unmarshal(content, &s) != nil || Attachment(s.Record).key() != key {
		return record{key: key, err: fmt.Errorf("the record %s %w", n.file(key), wire.ErrDamaged)}
	}

	r := record{key: key, Attachment: Attachment(s.Record), index: max(s.LinkIndex, 0), boot: s.Boot}
	r.LinkIndex = 0
	return r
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
