package attach

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/internal/advice"
)

// record assigns a program of a generation to a hook point. It is stored before the point changes, and removed after
// the point was released, so that recovery finds every point that may have a program.
type record struct {
	key     string // of the point's site
	point   Point
	program string
	ahead   []string // for a rollback: the entries of its list up to the program, when the point was released

	noOrphan bool // orphanAmong has found none, so install need not look again; it is not stored
}

// storedRecord is the JSON of a record. The key is the name of its file.
type storedRecord[P any] struct {
	Program, Kind string
	Point         P
	Ahead         []string `json:",omitempty"`
}

// records are records by key.
type records map[string]*record

// MarshalJSON implements [json.Marshaler].
func (r *record) MarshalJSON() ([]byte, error) {
	kind := reflect.TypeOf(r.point).Name()
	return json.Marshal(storedRecord[Point]{Program: r.program, Kind: kind, Point: r.point, Ahead: r.ahead})
}

// UnmarshalJSON fails for an unknown kind, so that an older version does not remove the generation of such a point.
func (r *record) UnmarshalJSON(data []byte) (err error) {
	var stored storedRecord[json.RawMessage]
	if err := json.Unmarshal(data, &stored); err != nil {
		return err
	}

	decode := map[string]func([]byte) (Point, error){
		"TCX": decodeAs[TCX], "Netkit": decodeAs[Netkit], "Clsact": decodeAs[Clsact], "XDP": decodeAs[XDP],
		"Cgroup": decodeAs[Cgroup], "TailCall": decodeAs[TailCall],
	}[stored.Kind]
	if decode == nil {
		return fmt.Errorf("unknown kind of hook point %q: use the version that attached it", stored.Kind)
	}

	r.program, r.ahead = stored.Program, stored.Ahead
	r.point, err = decode(stored.Point)
	return err
}

func decodeAs[P Point](data []byte) (Point, error) {
	var p P
	err := json.Unmarshal(data, &p)
	return p, err
}

// has reports whether a generation, which may be nil, has a record for a point.
func (g *Generation) has(key string) bool { return g != nil && g.records[key] != nil }

// visit opens the point, and reports whether its path still leads to the same object.
func (r *record) visit(fn func(site) error) (reached bool, err error) {
	err = visit(r.point, func(s site) error {
		reached = s.key() == r.key
		switch {
		case reached:
			return fn(s)
		case inCallersNamespace(r.point):
			return fmt.Errorf("the point was attached from another network namespace: %w", advice.SetNetNS)
		}
		return fmt.Errorf("%w: its path now refers to a different object", ErrGone)
	})
	return reached, err
}

// inCallersNamespace reports whether the point has a NetNS field and leaves it empty.
func inCallersNamespace(p Point) bool {
	path := reflect.ValueOf(p).FieldByName("NetNS")
	return path.IsValid() && path.IsZero()
}

// resolve returns the record for a point that exists.
func resolve(point Point, program string) (*record, error) {
	r := &record{point: point, program: program}
	err := visit(point, func(s site) error {
		r.key = s.key()
		_, err := s.entries()
		return err
	})
	if err != nil {
		return nil, &PointError{point, err}
	}
	return r, nil
}

// resolveAll returns the records for all points. It fails if two of them name the same place.
func resolveAll(points Points) (records, error) {
	all := records{}
	var errs []error
	for point, program := range points {
		r, err := resolve(point, program)
		switch {
		case err != nil:
			errs = append(errs, err)
		case all[r.key] != nil:
			errs = append(errs, &PointError{point, fmt.Errorf("is the same hook point as %v: remove one of them",
				all[r.key].point)})
		default:
			all[r.key] = r
		}
	}
	return all, errors.Join(errs...)
}

// check refuses a record that cannot work with the programs of the generation and with its other records.
func (g *Generation) check(r *record, others records) error {
	if err := cmp.Or(g.checkProgram(r), g.checkHandler(r, others), g.checkRole(r)); err != nil {
		return &PointError{r.point, err}
	}
	return nil
}

// checkProgram checks that the record's program exists, and that its type suits the point.
func (g *Generation) checkProgram(r *record) error {
	p, ok := g.manifest.Programs[r.program]
	if !ok {
		return fmt.Errorf("the collection has no program %q: use one of %v",
			r.program, slices.Sorted(maps.Keys(g.manifest.Programs)))
	}

	suits := p.Type == ebpf.SchedCLS
	switch point := r.point.(type) {
	case XDP:
		suits = p.Type == ebpf.XDP
	case Cgroup: // the kernel compares attach types for a new link, but not for a replacement
		attachTypeFits := p.AttachType == point.Type || p.AttachType == ebpf.AttachNone || p.Type == ebpf.CGroupSKB
		suits = p.Type != ebpf.SchedCLS && p.Type != ebpf.XDP && attachTypeFits
	case TailCall:
		if slices.ContainsFunc(g.manifest.Slots, func(s storedSlot) bool { return s.Program == r.program }) {
			return fmt.Errorf("program %q has slots, which the kernel does not allow in a PROG_ARRAY: link its hooks", r.program)
		}
		suits = true
	}
	if !suits {
		return fmt.Errorf("program %q has the type %v and the attach type %v: use a hook point that accepts them",
			r.program, p.Type, p.AttachType)
	}
	return nil
}

// anchors returns the Before and After of a TCX or netkit point. An anchor is the neighboring program that they name.
func anchors(p Point) (before, after string) {
	switch p := p.(type) {
	case TCX:
		return p.Before, p.After
	case Netkit:
		return p.Before, p.After
	}
	return "", ""
}

// The ranks of records. A program is attached before the programs that need it, and detached after them.
const (
	rankHandler = iota
	rankTailCall
	rankPlain
	rankAnchored // its neighbor may be a program of the same generation
)

func (g *Generation) rank(r *record) int {
	_, called := r.point.(TailCall)
	before, after := anchors(r.point)
	switch {
	case g.manifest.Programs[r.program].IsHandler:
		return rankHandler
	case called:
		return rankTailCall
	case before+after == "" || before == "*":
		return rankPlain
	}
	return rankAnchored
}

// ordered returns the records of the generation in the order in which their points are switched.
func (g *Generation) ordered() []*record {
	return slices.SortedFunc(maps.Values(g.records), func(a, b *record) int {
		return cmp.Or(cmp.Compare(g.rank(a), g.rank(b)), cmp.Compare(a.key, b.key))
	})
}
