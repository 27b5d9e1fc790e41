package policy

import (
	"cmp"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// Denials is the number of packets that policies have denied for one namespace's pods on this node.
// It includes the replies on connections that are no longer allowed.
type Denials struct {
	Namespace string
	Egress    bool // denied by egress policies, not by ingress policies
	Audited   bool // they have passed, because of [Config].Audit
	Packets   uint64
}

// Denials reads the kernel's counters and returns the totals, sorted by namespace. On an error it still returns the
// last known totals. An entry appears when a pod is isolated, and disappears two minutes after its namespace's last pod
// has left this node. Packets never decreases in between. The next enforcer continues from the values in the kernel.
//
// Dropped broadcast, multicast and link-local packets are not included, because their addresses identify no pod.
func (e *Enforcer) Denials() (all []Denials, err error) {
	k, rules := e.kernel, e.Rules()
	err = k.withTable(func(w *nft.Conn) error { return k.totals.collect(w, rules) })

	k.mu.Lock()
	defer k.mu.Unlock()

	for _, name := range slices.Sorted(maps.Keys(k.totals)) {
		if t := k.totals[name]; name != omittedCounter {
			all = append(all, t.Denials)
		}
	}
	slices.SortStableFunc(all, func(a, b Denials) int { return cmp.Compare(a.Namespace, b.Namespace) })
	return all, err
}

// counterName returns a name such as denied_ingress/shop. It escapes the bytes that nft(8) cannot read back.
func counterName(o outcome, namespace string) string {
	name := []byte(o.String() + "/")
	for _, b := range []byte(namespace) {
		switch {
		case len(name) > 250: // the kernel's limit is 255; longer namespaces with the same start share a counter
		case 'a' <= b && b <= 'z', '0' <= b && b <= '9', b == '-':
			name = append(name, b)
		default:
			name = fmt.Appendf(name, "_%02x", b)
		}
	}
	return string(name)
}

// denialsOf is the inverse of counterName. It lets us read an earlier enforcer's counters before we have any rules.
func denialsOf(counter string) (_ Denials, ok bool) {
	kind, escaped, _ := strings.Cut(counter, "/")
	namespace, _ := url.PathUnescape(strings.ReplaceAll(escaped, "_", "%"))
	o, ok := outcomeNamed(kind)
	return Denials{Namespace: namespace, Egress: o.direction == egress, Audited: o.audited},
		ok && counterName(o.original(), namespace) == counter
}

func outcomeNamed(name string) (outcome, bool) {
	for _, o := range (Config{Audit: &Audit{}}).outcomes() {
		if o.String() == name {
			return o, true
		}
	}
	return outcome{}, false
}

// retention is how long a total is kept after its namespace's last pod is gone. It lets a scrape see the denials of a
// short-lived pod, and covers the gap while a pod is replaced.
const retention = 2 * time.Minute

// totals accumulates the kernel's counters, by name. The counters themselves are reset with each new table, and deleted
// when their pods are no longer isolated.
type totals map[string]*total

type total struct {
	Denials
	last        uint64    // the counter's value at the last read
	unusedSince time.Time // zero while the counter exists or the namespace has a local pod
}

// collect adds the packets that the kernel has counted since the last call.
func (t *totals) collect(w *nft.Conn, r *Rules) error {
	counters, err := w.Counters()
	if err != nil {
		return fmt.Errorf("count denied packets: %w", err)
	}
	t.add(counters, r, time.Now())
	return nil
}

// add updates the totals from a reading of the counters, and drops the expired ones. r may be nil.
func (t *totals) add(counters map[string]uint64, r *Rules, now time.Time) {
	if *t == nil {
		*t = totals{}
	}
	for name := range counters {
		if (*t)[name] != nil {
			continue
		}
		if d, ok := denialsOf(name); ok || name == omittedCounter {
			(*t)[name] = &total{Denials: d}
		}
	}

	hasPods := map[string]bool{}
	for _, o := range cmp.Or(r, &Rules{}).owners {
		hasPods[o.namespace] = true
	}

	for name, sum := range *t {
		packets, exists := counters[name]
		if packets < sum.last { // the counter was reset or deleted
			sum.last = 0
		}
		sum.Packets += packets - sum.last
		sum.last = packets

		switch {
		case exists, hasPods[sum.Namespace], name == omittedCounter:
			sum.unusedSince = time.Time{}
		case sum.unusedSince.IsZero():
			sum.unusedSince = now
		case now.Sub(sum.unusedSince) >= retention:
			delete(*t, name)
		}
	}
}
