package extension

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
	"github.com/cnikit/cnikit/datapath/internal/mapstate"
)

// object is a parsed object with its constants.
type object struct {
	spec        *ebpf.CollectionSpec
	state       map[string]string // see stateMaps
	definitions map[string]mapstate.Definition
	schema      string // equal for objects that can share all their maps
}

func newObject(spec *ebpf.CollectionSpec, hostMaps []string) *object {
	o := &object{
		spec: withoutVariables(spec), state: stateMaps(spec, hostMaps), definitions: map[string]mapstate.Definition{},
	}
	for name := range o.state {
		o.definitions[name] = mapstate.Define(spec, name)
	}
	text, _ := json.Marshal(o.definitions)
	o.schema = digest(o.state, text)
	return o
}

// changes are the differences between Server.Spec and Server.Object. A collection cannot be sent to a host, so a host
// that links gets the object and these.
type changes struct {
	sizes     map[string]*wire.MapSpec
	variables map[string][]byte
}

func (c changes) any() bool { return len(c.sizes)+len(c.variables) > 0 }

// readCode sets the collection of a service and the digest that identifies it.
func (s *service) readCode() (err error) {
	s.spec, s.code = &ebpf.CollectionSpec{}, digest(s.server.Version, s.server.Object)
	if len(s.server.Object) > 0 {
		if s.spec, err = ebpf.LoadCollectionSpecFromReader(bytes.NewReader(s.server.Object)); err != nil {
			return fmt.Errorf("read Object: %w", err)
		}
	}
	if s.server.Spec == nil {
		return nil
	}
	defer recoverPanic(&err) // for a nil entry
	object := s.spec
	s.spec = s.server.Spec.Copy()
	if len(s.server.Object) > 0 {
		s.changes, err = compare(object, s.spec)
	}
	for _, name := range sortedKeys(s.spec.Programs) {
		s.code = digest(s.code, name, describeProgram(s.spec.Programs[name]))
	}
	for _, name := range sortedKeys(s.spec.Maps) {
		m := s.spec.Maps[name]
		s.code = digest(s.code, name, describeMap(m), m.MaxEntries, m.Flags, mapstate.Define(s.spec, name))
	}
	return err
}

func describeProgram(p *ebpf.ProgramSpec) string {
	return digest(p.Type, p.AttachType, p.Flags, p.License, p.Instructions)
}

// describeMap omits the properties that a host can change.
func describeMap(m *ebpf.MapSpec) string {
	if m == nil {
		return ""
	}
	if m.InnerMap != nil {
		return digest(m.Type, m.KeySize, m.Contents, describeMap(m.InnerMap), m.InnerMap.MaxEntries, m.InnerMap.Flags)
	}
	return digest(m.Type, m.KeySize, m.ValueSize, m.MapExtra, m.Contents)
}

func compare(object, spec *ebpf.CollectionSpec) (changes, error) {
	c := changes{map[string]*wire.MapSpec{}, map[string][]byte{}}
	var errs []error
	differs := func(what, name string) {
		errs = append(errs, fmt.Errorf("%s %q of Spec differs from Object: change only MaxEntries, Flags and Pinning "+
			"of maps and the values of variables, or omit Object and use slots", what, name))
	}
	for _, name := range sortedKeys(spec.Programs) {
		if p := object.Programs[name]; p == nil || describeProgram(p) != describeProgram(spec.Programs[name]) {
			differs("program", name)
		}
	}
	for _, name := range sortedKeys(spec.Maps) {
		switch was, m := object.Maps[name], spec.Maps[name]; {
		case describeMap(was) != describeMap(m):
			differs("map", name)
		case was.MaxEntries != m.MaxEntries || was.Flags != m.Flags || was.Pinning != m.Pinning:
			c.sizes[name] = &wire.MapSpec{MaxEntries: m.MaxEntries, Flags: m.Flags, PinType: uint32(m.Pinning)}
		}
	}
	for _, name := range sortedKeys(spec.Variables) {
		switch was, v := object.Variables[name], spec.Variables[name]; {
		case was == nil || was.Size() != v.Size():
			differs("variable", name)
		case !bytes.Equal(was.Value, v.Value):
			c.variables[name] = v.Value
		}
	}
	return c, errors.Join(errs...)
}

func (c changes) apply(spec *ebpf.CollectionSpec) error {
	for name, size := range c.sizes {
		m := spec.Maps[name]
		if m == nil {
			return fmt.Errorf("the object has no map %.253q to change", name)
		}
		m.MaxEntries, m.Flags, m.Pinning = size.GetMaxEntries(), size.GetFlags(), ebpf.PinType(size.GetPinType())
	}
	for name, value := range c.variables {
		if spec.Variables[name] == nil {
			return fmt.Errorf("the object has no variable %.253q to set", name)
		}
		if err := spec.Variables[name].Set(value); err != nil {
			return err
		}
	}
	return nil
}
