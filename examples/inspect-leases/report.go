package main

import (
	"context"
	"fmt"
	"io"
	"net/netip"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/hostlocal"
	"github.com/cnikit/cnikit/ipam/orphan"
)

// report is the state of a network's leases.
type report struct {
	network  string
	dir      string
	leases   []lease // by address
	usage    ipam.Usage
	problems []hostlocal.Problem
}

// lease is a reservation with its remarks.
type lease struct {
	ipam.Reservation
	written time.Time
	verdict orphan.Verdict
	stale   bool // from before the last boot
	outside bool // outside of all ranges
}

// classify decides for each lease whether it is an orphan, left behind by a container that is gone, and stores the
// verdict in s.leases. live holds the attachments that the runtime still lists. Rather than guess, classify fails if
// it cannot inspect a container's interfaces, as happens without root or outside the host's PID namespace.
func (s *report) classify(ctx context.Context, n orphan.Network, live attached) error {
	attachments := make([]orphan.Attachment, len(s.leases))
	for i, l := range s.leases {
		attachments[i] = orphan.Attachment{
			Owner: l.Owner, Addresses: []netip.Addr{l.Address}, Written: l.written, Listed: live[l.Owner],
		}
	}

	verdicts, err := orphan.Judge(ctx, n, attachments)
	for i, v := range verdicts {
		if v.State == orphan.Unknown {
			return fmt.Errorf(
				"inspect container interfaces: %s; run this as root in the host's PID namespace (hostPID in Kubernetes)", v.Reason)
		}
		s.leases[i].verdict = v
	}
	return err
}

// pick returns the leases in a state.
func (s *report) pick(state orphan.State) []lease {
	return slices.DeleteFunc(slices.Clone(s.leases), func(l lease) bool { return l.verdict.State != state })
}

func (s *report) print(out io.Writer) error {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	_, _ = fmt.Fprintf(w, "network %s, %s: %s\n", s.network, plain(s.dir), count(len(s.leases), "lease"))
	for _, l := range s.leases {
		row := fmt.Sprintf("  %s\t%s\t%s", l.Address, plain(l.Owner.String()), plain(l.remarks()))
		_, _ = fmt.Fprintln(w, strings.TrimRight(row, "\t"))
	}

	for i, set := range s.usage.Sets {
		for _, r := range set.Ranges {
			_, _ = fmt.Fprintf(w, "set %d, %s: %s%s\n", i, r.Range, r.Figures, percentFree(r.Figures))
		}
	}

	for _, p := range s.problems {
		_, _ = fmt.Fprintln(w, "problem:", plain(p.String()))
	}

	return w.Flush() // returns the errors of all writes
}

func (l lease) remarks() string {
	var remarks []string
	for _, r := range []struct {
		is   bool
		text string
	}{
		{l.verdict.State == orphan.Orphan, "orphan"},
		{l.verdict.State == orphan.InUse, "no attachment, but " + l.verdict.Reason},
		{l.stale, "from before the last boot"},
		{l.outside, "outside of the ranges"},
	} {
		if r.is {
			remarks = append(remarks, r.text)
		}
	}
	return strings.Join(remarks, ", ")
}

// percentFree formats the free part of a range as a percentage.
func percentFree(f ipam.Figures) string {
	if f.Size == 0 {
		return ""
	}
	return fmt.Sprintf(" (%.1f %% free)", 100*float64(f.Free())/float64(f.Size))
}
