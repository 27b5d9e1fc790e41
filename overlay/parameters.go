package overlay

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Parameters are the settings with which a node receives tunnel packets. A field of 0 is unknown:
// a backend uses its own setting instead.
type Parameters struct {
	Port int `json:"port,omitempty"` // UDP port
	VNI  int `json:"vni,omitempty"`  // network identifier
	MTU  int `json:"mtu,omitempty"`  // largest packet of a pod that the node can receive, in bytes
}

// A parameter is a field of [Parameters] with its key and its range.
type parameter struct {
	key      string
	value    *int
	min, max int
}

func (p *Parameters) fields() []parameter {
	return []parameter{{"port", &p.Port, 1, 65535}, {"vni", &p.VNI, 1, 1<<24 - 1}, {"mtu", &p.MTU, 576, 65535}}
}

// String returns the form for [Node].Tunnel, such as "port=4789,vni=5000,mtu=1450". It omits fields of 0.
func (p Parameters) String() string {
	var parts []string
	for _, f := range p.fields() {
		if *f.value != 0 {
			parts = append(parts, fmt.Sprintf("%s=%d", f.key, *f.value))
		}
	}
	return strings.Join(parts, ",")
}

// or replaces the unknown fields of p by the fields of o.
func (p Parameters) or(o Parameters) Parameters {
	return Parameters{Port: cmp.Or(p.Port, o.Port), VNI: cmp.Or(p.VNI, o.VNI), MTU: cmp.Or(p.MTU, o.MTU)}
}

// parseParameters is the reverse of String. It returns the valid fields, and the reason for the first invalid one:
// a later release may advertise more keys.
func parseParameters(s string) (p Parameters, reason string) {
	fields := p.fields()
	for part := range strings.SplitSeq(s, ",") {
		key, text, _ := strings.Cut(strings.TrimSpace(part), "=")
		i := slices.IndexFunc(fields, func(f parameter) bool { return f.key == key })
		if i < 0 {
			if key+text != "" {
				reason = cmp.Or(reason, fmt.Sprintf("key %q is not known; write it like port=4789,vni=5000,mtu=1450", key))
			}
			continue
		}

		switch n, err := strconv.Atoi(text); {
		case err != nil || n < fields[i].min || n > fields[i].max:
			reason = cmp.Or(reason, fmt.Sprintf("%s is not valid; write a number from %d to %d",
				key, fields[i].min, fields[i].max))
		case *fields[i].value != 0:
			reason = cmp.Or(reason, key+" is given twice; keep one of the two")
		default:
			*fields[i].value = n
		}
	}
	return p, reason
}

// A rollout is a change of the tunnel parameters: this node has changed them, but others may not have yet. The zero
// value means that none is in progress.
type rollout struct {
	From  Parameters `json:"from"`
	Since time.Time  `json:"since"`
}

// assume returns the parameters of a node that does not advertise them. A node that was created during the rollout has
// never had the former parameters.
func (r rollout) assume(n Node) Parameters {
	if n.Created.After(r.Since) {
		return Parameters{}
	}
	return r.From
}

// after returns a channel that receives when the rollout has lasted for d, or nil for the zero value.
func (r rollout) after(d time.Duration) <-chan time.Time {
	if r.Since.IsZero() {
		return nil
	}
	return time.After(min(d, d-time.Since(r.Since))) // the clock may have been set back
}
