package extension

import (
	"bytes"
	"cmp"
	"debug/elf"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"

	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
	"github.com/cnikit/cnikit/datapath/internal/mapstate"
	"github.com/cnikit/cnikit/internal/advice"
)

// object is an extension's parsed ELF file, with its constants set.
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

// Limits apply to each answer of an extension. A zero field means the default.
type Limits struct {
	Hooks       int // default: 64
	AnswerBytes int // also of the sections of an object, and of its names; default: 4 MiB

	// The other limits apply to linked objects.
	Instructions int           // of all programs; default: 65,536
	Maps         int           // default: 32
	MapBytes     int           // an estimate for all maps when they are full; default: 64 MiB
	Verifier     time.Duration // for the load of a collection with linked hooks; default: 30 s
}

func (l Limits) withDefaults() Limits {
	return Limits{
		Hooks: cmp.Or(l.Hooks, 64), AnswerBytes: cmp.Or(l.AnswerBytes, 4<<20), Instructions: cmp.Or(l.Instructions, 1<<16),
		Maps: cmp.Or(l.Maps, 32), MapBytes: cmp.Or(l.MapBytes, 64<<20), Verifier: cmp.Or(l.Verifier, 30*time.Second),
	}
}

// parseObject reads the object of another process.
func parseObject(object []byte, l Limits) (spec *ebpf.CollectionSpec, err error) {
	defer recoverPanic(&err)
	if err := checkSections(object, uint64(l.AnswerBytes)); err != nil {
		return nil, err
	}
	return ebpf.LoadCollectionSpecFromReader(bytes.NewReader(object))
}

// recoverPanic turns a panic into an error. Neither debug/elf nor cilium/ebpf promises to survive a malformed object.
func recoverPanic(err *error) {
	if reason := recover(); reason != nil {
		*err = fmt.Errorf("panic: %v", reason)
	}
}

// checkSections limits the memory for parsing: a small file can declare a large or compressed section.
func checkSections(object []byte, limit uint64) error {
	var header elf.Header64
	_, err := binary.Decode(object, binary.NativeEndian, &header)
	if err != nil || elf.Machine(header.Machine) != elf.EM_BPF ||
		elf.Class(header.Ident[elf.EI_CLASS]) != elf.ELFCLASS64 ||
		header.Shnum == 0 || header.Shoff > uint64(len(object)) || int(header.Shentsize) != binary.Size(elf.Section64{}) {
		return errors.New(`it is not an ELF file for eBPF in the host's byte order: compile it with "clang -target bpf"`)
	}

	sections := make([]elf.Section64, header.Shnum)
	if _, err := binary.Decode(object[header.Shoff:], binary.NativeEndian, sections); err != nil {
		return io.ErrUnexpectedEOF
	}

	left, compressed := limit, bytes.Contains(object, []byte(".zdebug"))
	for _, s := range sections {
		if s.Size > left {
			return fmt.Errorf("its sections have more than %d bytes: use maps for large data", limit)
		}
		left -= s.Size
		compressed = compressed || elf.SectionFlag(s.Flags)&elf.SHF_COMPRESSED != 0
	}
	if compressed {
		return errors.New("it has compressed sections: compile it without -gz")
	}

	return checkNames(object, sections, uint32(header.Shstrndx), limit)
}

// checkNames limits the names of sections and symbols. The parser copies each, and all can refer to one long string.
func checkNames(object []byte, sections []elf.Section64, sectionNames uint32, limit uint64) error {
	content := func(section uint32) []byte {
		if uint64(section) >= uint64(len(sections)) {
			return nil // the parser reports it
		}
		rest := object[min(sections[section].Off, uint64(len(object))):]
		return rest[:min(sections[section].Size, uint64(len(rest)))]
	}

	var total uint64
	count := func(table []byte, offset uint32) {
		if total <= limit && uint64(offset) < uint64(len(table)) {
			name, _, _ := bytes.Cut(table[offset:], []byte{0})
			total += uint64(len(name))
		}
	}

	for i, s := range sections {
		count(content(sectionNames), s.Name)
		if elf.SectionType(s.Type) != elf.SHT_SYMTAB {
			continue
		}
		for symbols := content(uint32(i)); len(symbols) >= elf.Sym64Size; symbols = symbols[elf.Sym64Size:] {
			count(content(s.Link), binary.NativeEndian.Uint32(symbols))
		}
	}

	if total > limit {
		return fmt.Errorf("its section and symbol names exceed %d bytes: use fewer or shorter names", limit)
	}
	return nil
}

// checkObject returns all reasons not to link an object.
func (l Limits) checkObject(spec *ebpf.CollectionSpec, hostMaps []string) error {
	var errs []error
	var instructions, own int
	var memory float64 // a product of sizes can exceed 64 bits

	for _, name := range sortedKeys(spec.Programs) {
		instructions += len(spec.Programs[name].Instructions)
		for _, ins := range spec.Programs[name].Instructions {
			// A load of a __kconfig variable has file descriptor 0 until the loader resolves it.
			kconfig := ins.Src == asm.PseudoMapValue && int32(ins.Constant) == 0
			if ins.IsLoadFromMap() && ins.Reference() == "" && !kconfig {
				errs = append(errs, fmt.Errorf("program %q uses a map by its file descriptor: declare the map in the object", name))
				break
			}
		}
	}

	for _, name := range sortedKeys(spec.Maps) {
		if m := spec.Maps[name]; !slices.Contains(hostMaps, name) {
			own++
			memory += mapBytes(m)
			if m.Pinning != ebpf.PinNone {
				errs = append(errs,
					fmt.Errorf("map %q is pinned by name: remove the attribute, because the host keeps the map anyway", name))
			}
		}
	}

	errs = append(errs, exceeds("instructions", instructions, l.Instructions), exceeds("maps", own, l.Maps))
	if err := exceeds("bytes in maps", memory, l.MapBytes); err != nil {
		errs = append(errs, fmt.Errorf("%w: make the maps smaller, or %w", err, advice.RaiseMapLimit))
	}
	return errors.Join(errs...)
}

func exceeds[N int | float64](what string, n N, limit int) error {
	if n <= N(limit) {
		return nil
	}
	return fmt.Errorf("it has %.0f %s, and the limit is %d", float64(n), what, limit)
}

// mapBytes estimates the memory of a full map.
func mapBytes(m *ebpf.MapSpec) float64 {
	const element, page = 64, 4096 // the overhead of a hash element with its bucket
	entries := float64(m.MaxEntries)
	value := float64((uint64(m.ValueSize) + 7) &^ 7) // rounded up to 8 bytes

	switch m.Type {
	case ebpf.RingBuf, ebpf.UserRingbuf:
		return entries
	case ebpf.Arena:
		return entries * page
	case ebpf.Array:
		return entries * value
	case ebpf.PerCPUArray, ebpf.PerCPUHash, ebpf.LRUCPUHash:
		cpus, _ := ebpf.PossibleCPU()
		value *= float64(max(cpus, 1))
	}

	if m.InnerMap != nil {
		value += mapBytes(m.InnerMap)
	}
	return max(entries, 1) * (element + float64(m.KeySize) + value)
}

func setConstants[V any](spec *ebpf.CollectionSpec, constants map[string]V) error {
	var errs []error
	for _, name := range sortedKeys(constants) {
		if v := spec.Variables[name]; v == nil || !v.Constant() {
			errs = append(errs, fmt.Errorf(`the object has no constant %.253q: declare it as "volatile const"`, name))
		} else if err := v.Set(constants[name]); err != nil {
			errs = append(errs, fmt.Errorf("set constant %q: %w", name, err))
		}
	}
	return errors.Join(errs...)
}

// withoutVariables returns a copy of spec with the variables' values moved into the contents of their maps. cilium/ebpf
// mmaps the sections that have variables, which would keep them in the kernel until the next garbage collection.
func withoutVariables(spec *ebpf.CollectionSpec) *ebpf.CollectionSpec {
	c := *spec
	c.Maps, c.Variables = maps.Clone(spec.Maps), nil
	for _, v := range spec.Variables {
		if name := v.SectionName; len(v.Value) > 0 && c.Maps[name] != nil && c.Maps[name] == spec.Maps[name] {
			c.Maps[name] = spec.Maps[name].Copy()
			c.Maps[name].Contents = []ebpf.MapKV{{Key: uint32(0), Value: mapstate.SectionData(spec, name)}}
		}
	}
	return &c
}

// stateMaps returns the maps that all hooks of an extension share, each with a digest of its definition.
// The digest names the pin, so it must not change.
func stateMaps(spec *ebpf.CollectionSpec, hostMaps []string) map[string]string {
	digests := map[string]string{}
	for name, m := range spec.Maps {
		prefilledMapOfMaps := m.InnerMap != nil && len(m.Contents) > 0
		partOfCode := m.Type == ebpf.ProgramArray || prefilledMapOfMaps || mapstate.Constant(name)
		if partOfCode || slices.Contains(hostMaps, name) {
			continue
		}
		for ; m != nil; m = m.InnerMap {
			digests[name] = digest(digests[name], name, uint32(m.Type), m.KeySize, m.ValueSize, m.MaxEntries,
				m.Flags, m.MapExtra, m.Contents)
		}
	}

	for _, name := range sortedKeys(spec.Variables) {
		if v := spec.Variables[name]; digests[v.SectionName] != "" {
			digests[v.SectionName] = digest(digests[v.SectionName], name, v.Offset, v.Size())
		}
	}
	return digests
}

func mapIDs(all map[string]*ebpf.Map) (map[string]ebpf.MapID, error) {
	ids := map[string]ebpf.MapID{}
	for name, m := range all {
		info, err := m.Info()
		if err != nil {
			return nil, fmt.Errorf("read map %q: %w", name, err)
		}
		ids[name], _ = info.ID()
	}
	return ids, nil
}

func cloneAll[T interface{ Clone() (T, error) }](all map[string]T) (clones map[string]T, err error) {
	clones = map[string]T{}
	for name, one := range all {
		if clones[name], err = one.Clone(); err != nil {
			return nil, err // cilium/ebpf closes the other clones when they are garbage collected
		}
	}
	return clones, nil
}

func closeAll[T io.Closer](all map[string]T) {
	for _, one := range all {
		_ = one.Close()
	}
}

func sortedKeys[V any](m map[string]V) []string { return slices.Sorted(maps.Keys(m)) }

// changes are the differences between Server.Spec and Server.Object. A CollectionSpec cannot be sent over the wire, so
// a host that links gets the object and these changes.
type changes struct {
	sizes     map[string]*wire.MapSpec
	variables map[string][]byte
}

// readCode sets the collection of a service and the digest that identifies it.
func (s *service) readCode() (err error) {
	s.spec = &ebpf.CollectionSpec{}
	s.code = digest(s.server.Version, s.server.Object)
	if len(s.server.Object) > 0 {
		if s.spec, err = ebpf.LoadCollectionSpecFromReader(bytes.NewReader(s.server.Object)); err != nil {
			return fmt.Errorf("read Object: %w", err)
		}
	}
	if s.server.Spec == nil {
		return nil
	}

	defer recoverPanic(&err) // Spec may have a nil entry
	object := s.spec
	s.spec = s.server.Spec.Copy()
	if len(s.server.Object) > 0 {
		s.changes, err = diffSpec(object, s.spec)
	}

	for _, name := range sortedKeys(s.spec.Programs) {
		s.code = digest(s.code, name, digestProgram(s.spec.Programs[name]))
	}
	for _, name := range sortedKeys(s.spec.Maps) {
		m := s.spec.Maps[name]
		s.code = digest(s.code, name, digestMap(m), m.MaxEntries, m.Flags, mapstate.Define(s.spec, name))
	}
	return err
}

func digestProgram(p *ebpf.ProgramSpec) string {
	return digest(p.Type, p.AttachType, p.Flags, p.License, p.Instructions)
}

// digestMap returns a digest of the map without the properties that a host can change.
func digestMap(m *ebpf.MapSpec) string {
	if m == nil {
		return ""
	}
	if m.InnerMap != nil {
		return digest(m.Type, m.KeySize, m.Contents, digestMap(m.InnerMap), m.InnerMap.MaxEntries, m.InnerMap.Flags)
	}
	return digest(m.Type, m.KeySize, m.ValueSize, m.MapExtra, m.Contents)
}

// diffSpec returns the changes from object to spec. It fails for differences that cannot be sent to a host.
func diffSpec(object, spec *ebpf.CollectionSpec) (changes, error) {
	c := changes{sizes: map[string]*wire.MapSpec{}, variables: map[string][]byte{}}
	var errs []error
	differs := func(what, name string) {
		errs = append(errs, fmt.Errorf("%s %q of Spec differs from Object: change only MaxEntries, Flags and Pinning "+
			"of maps and the values of variables, or omit Object and use slots", what, name))
	}

	for _, name := range sortedKeys(spec.Programs) {
		if p := object.Programs[name]; p == nil || digestProgram(p) != digestProgram(spec.Programs[name]) {
			differs("program", name)
		}
	}

	for _, name := range sortedKeys(spec.Maps) {
		switch was, m := object.Maps[name], spec.Maps[name]; {
		case digestMap(was) != digestMap(m):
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

// apply repeats the extension's changes on the host's copy of the object. It is the inverse of diffSpec.
func (c changes) apply(spec *ebpf.CollectionSpec) error {
	for name, size := range c.sizes {
		m := spec.Maps[name]
		if m == nil {
			return fmt.Errorf("the object has no map %.253q to change", name)
		}
		m.MaxEntries = size.GetMaxEntries()
		m.Flags = size.GetFlags()
		m.Pinning = ebpf.PinType(size.GetPinType())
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
