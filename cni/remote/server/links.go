package server

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/remote/internal/wire"
)

// bootID identifies this boot. If it is unreadable, the links alone decide whether an index is still valid.
func bootID() string {
	id, _ := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return strings.TrimSpace(string(id))
}

// hostLinks finds the links of attachments, for one request or one pass over the records.
type hostLinks struct {
	boot    string
	records func() ([]record, error)
}

func (n *Notices) links() hostLinks { return hostLinks{bootID(), sync.OnceValues(n.records)} }

// lookUp returns a link of the host, or the zero value if it does not exist.
func lookUp[K any](get func(*netif.Namespace, K) (netif.Link, error), key K) (netif.Link, error) {
	ns, err := netif.Current()
	if err != nil {
		return netif.Link{}, fmt.Errorf("look up the attachment's link: %w", err)
	}
	defer ns.Close()

	link, err := get(ns, key)
	if err != nil && !errors.Is(err, netif.ErrNotFound) {
		return netif.Link{}, fmt.Errorf("look up the attachment's link: %w", err)
	}
	return link, nil
}

// named returns the link with the name in an attachment, or the zero value.
func named(a Attachment) (netif.Link, error) {
	if a.Link == "" {
		return netif.Link{}, nil
	}
	return lookUp((*netif.Namespace).Link, a.Link)
}

// stored returns the form in which an attachment is written.
func (l hostLinks) stored(a Attachment) wire.Stored {
	s := wire.Stored{Record: wire.Record(a)}
	if a.LinkIndex != 0 {
		s.Boot = l.boot
	}
	return s
}

// recorded returns the index in a record, or 0 if it has none of this boot.
func (l hostLinks) recorded(r record) int {
	if r.boot != l.boot {
		return 0
	}
	return r.index
}

// indexed returns the attachment of a record with the index that Added has received, unless another link has it now.
// For a record without one, it is the index of the present link.
func (l hostLinks) indexed(r record) (Attachment, error) {
	a, index := r.Attachment, l.recorded(r)
	if index == 0 {
		return l.present(r)
	}

	link, err := lookUp((*netif.Namespace).LinkByIndex, index)
	if err != nil {
		return a, err
	}
	if gone := link.Index == 0; gone || l.owns(r, link) {
		a.LinkIndex = index
	}
	return a, nil
}

// notify calls a function of [Notices], if it is set, with the indexed attachment of a record.
func (l hostLinks) notify(ctx context.Context, fn func(context.Context, Attachment) error, r record) error {
	a, err := l.indexed(r)
	if err != nil {
		return err
	}
	return notify(ctx, fn, a)
}

// present returns the attachment of a record with the index of its link, if that exists.
func (l hostLinks) present(r record) (Attachment, error) {
	a := r.Attachment
	link, err := named(a)
	if link.Index != 0 && l.owns(r, link) {
		a.LinkIndex = link.Index
	}
	return a, err
}

// owns reports whether a link is that of a record. Only an owner's alias proves it, because some plugins derive the
// name from the pod's, and so give it to the pod's next sandbox too.
func (l hostLinks) owns(r record, link netif.Link) bool {
	if owner, marked := netif.ParseOwner(link.Alias); marked {
		return owner.ContainerID == r.ContainerID && owner.IfName == r.IfName
	}

	replaced := r.index != 0 && l.recorded(r) != link.Index
	if link.Name != r.Link || replaced {
		return false
	}

	others, _ := l.records() // an unreadable record claims no link
	return !slices.ContainsFunc(others, func(other record) bool {
		sameName := other.key != r.key && other.Link == r.Link
		return sameName && (r.index == 0 || l.recorded(other) == link.Index)
	})
}
