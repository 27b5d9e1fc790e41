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

// Denials is the number of packets that the policies have denied for this node's pods of one namespace.
// It includes the replies on connections that are no longer allowed.
type Denials struct {
	Namespace string
	Egress    bool // the policies for egress have denied them; otherwise those for ingress
	Audited   bool // they have passed, because of [Config].Audit
	Packets   uint64
}

// Denials reads the counters of the kernel, and returns them by namespace, also with an error. An entry begins when a
// pod is isolated, and ends two minutes after the last pod of its namespace has left this node. Packets never
// decreases meanwhile. The next enforcer continues with the values in the kernel.
//
// The counters lack the dropped broadcast, multicast and link-local packets, whose addresses do not identify a pod.
func (e *Enforcer) Denials() (all []Denials, err error) {
	k, rules := e.kernel, e.Rules()
	err = k.open(func(w *nft.Conn) error { return k.totals.collect(w, rules) })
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

// denialsOf is the reverse of counterName. So the counters of an earlier enforcer can be read before the first rules.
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

// retention is the time for which a total outlasts the last pod of its namespace. It lets a scrape see the denials of a
// short-lived pod, and bridges the replacement of a pod.
const retention = 2 * time.Minute

// totals has the sums of the kernel's counters by their names. Those start again with each new table, and end with
// the isolation of their pods.
type totals map[string]*total

type total struct {
	Denials
	last        uint64    // the value in the kernel
	unusedSince time.Time // since when neither the counter nor a pod exists; zero: one does
}

// collect adds the packets since its last call.
func (t *totals) collect(w *nft.Conn, r *Rules) error {
	counters, err := w.Counters()
	if err != nil {
		return fmt.Errorf("count denied packets: %w", err)
	}
	t.add(counters, r, time.Now())
	return nil
}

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
		if packets < sum.last { // it has started again
			sum.last = 0
		}
		sum.Packets, sum.last = sum.Packets+packets-sum.last, packets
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
