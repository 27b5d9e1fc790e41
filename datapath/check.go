package datapath

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"
)

func checkOptions(spec *ebpf.CollectionSpec, o Options) error {
	return errors.Join(
		checkListed(spec, "TailCalled", o.TailCalled),
		checkListed(spec, "ExitHandlers", o.ExitHandlers, ebpf.SchedCLS),
		checkListed(spec, "Shared", o.Shared, ebpf.SchedCLS, ebpf.SchedACT, ebpf.XDP),
	)
}

// checkListed checks that programs exist, and that they have one of the types, if any are given.
func checkListed(spec *ebpf.CollectionSpec, option, names string, types ...ebpf.ProgramType) error {
	for name := range strings.FieldsSeq(names) {
		switch program := spec.Programs[name]; {
		case program == nil:
			return fmt.Errorf("the collection has no program %q, which is in %s: use %s", name, option, oneOf(spec))
		case len(types) > 0 && !slices.Contains(types, program.Type):
			return fmt.Errorf("program %q is of type %s, and %s is for the types %v: remove it from that option",
				name, program.Type, option, types)
		}
	}
	return nil
}

// checkHook validates a hook's fields, but not its code.
func checkHook(spec *ebpf.CollectionSpec, h *Hook) error {
	program := spec.Programs[h.Entrypoint]
	switch {
	case h.Owner == "" || h.Name == "":
		return &refusal{"lacks an owner or a name", "set Owner and Name"}
	case strings.Contains(h.Owner, "/"):
		return &refusal{
			"has an owner with a slash, which separates owner and name in constraints", "remove the slash from Owner",
		}
	case program == nil:
		return &refusal{"is for an entrypoint that the collection does not have", "set Entrypoint to " + oneOf(spec)}
	case h.Kind < Pre || h.Kind > Observer:
		return &refusal{"has no kind", "set Kind to Pre, Post or Observer"}
	case h.Composition < Auto || h.Composition > Slot:
		return &refusal{"has an unknown composition", "set Composition to Auto, Pasted, Called or Slot"}
	case h.Collection != nil && nilEntry(h.Collection) != "":
		return &refusal{
			"has a collection whose " + nilEntry(h.Collection) + " is nil", "set it, or delete it from the collection",
		}
	case h.Collection == nil && (h.Composition == Pasted || h.Composition == Called):
		return &refusal{
			"has the composition " + h.Composition.String() + ", but no collection",
			"set Collection, or set Composition to Slot",
		}
	case h.Kind == Observer && len(h.Proceed) > 0:
		return &refusal{
			"sets Proceed, but is an observer, whose verdict is ignored", "remove Proceed, or make it a Post hook",
		}
	case h.Kind != Post && h.AfterTermination:
		return &refusal{
			"sets AfterTermination, which is only for post hooks",
			"remove it: after a termination, pre hooks never run and observers always do",
		}
	}

	for _, name := range h.SharedMaps {
		if h.Collection == nil || h.Collection.Maps[name] == nil {
			return &refusal{
				fmt.Sprintf("shares the map %q, which its collection does not have", name),
				"declare it in the hook's collection as the original collection does",
			}
		}
	}

	for _, target := range slices.Concat(h.Before, h.After) {
		owner, name, isHook := strings.Cut(target, "/")
		if owner == "" || (isHook && name == "") {
			return &refusal{fmt.Sprintf("has the constraint %q, which names no hook", target), `write "owner" or "owner/name"`}
		}
	}

	if _, ok := typeOf(program); !ok {
		return &refusal{
			fmt.Sprintf("is for a program of type %s and attach type %s, which dispatchers do not support",
				program.Type, program.AttachType),
			"hook an XDP, TC, cgroup_skb, cgroup sock or sock_addr, sock_ops or sk_lookup program",
		}
	}
	return nil
}

// checkCode compares the types of the hook's program and the entrypoint, which determine the context.
func (e *entrypoint) checkCode(h *plannedHook) error {
	program := h.Collection.Programs[h.Program]
	if program == nil {
		return &refusal{
			fmt.Sprintf("has a collection without the program %q", h.Program), "set Program to " + oneOf(h.Collection),
		}
	}

	switch {
	case program.Type == ebpf.Extension || program.Type == ebpf.UnspecifiedProgram:
		return e.checkProto(h.Kind, program)
	case !sameType(program, e.program):
		return &refusal{
			fmt.Sprintf("has a program of type %s, and the entrypoint is of type %s", program.Type, e.program.Type),
			"write the hook for the entrypoint's type, or as an Extension",
		}
	case e.typ.exact && program.AttachType != ebpf.AttachNone && program.AttachType != e.program.AttachType:
		return &refusal{
			fmt.Sprintf("has a program for attach type %s, and the entrypoint is for %s, whose context has other fields",
				program.AttachType, e.program.AttachType),
			"write the hook for the entrypoint's attach type",
		}
	case program.AttachType == ebpf.AttachXDPDevMap && e.program.AttachType != ebpf.AttachXDPDevMap:
		// Only these programs can read the outgoing interface from the context (xdp_is_valid_access in
		// net/core/filter.c).
		return &refusal{
			fmt.Sprintf("has a program for attach type %s, and the entrypoint is for %s, whose context has fewer fields",
				program.AttachType, e.program.AttachType),
			"write the hook for the entrypoint's attach type",
		}
	case program.Ifindex != 0 && program.Ifindex != e.program.Ifindex:
		return &refusal{
			fmt.Sprintf("has a program bound to interface %d, but the entrypoint is for interface %d",
				program.Ifindex, e.program.Ifindex),
			"unset Ifindex",
		}
	}
	return e.checkProto(h.Kind, program)
}

// checkProto compares the arguments in the hook's BTF, if it has any, with the arguments that it gets.
// An argument that is not passed would hold leftovers from earlier code, and the verifier does not report this.
func (e *entrypoint) checkProto(kind Kind, program *ebpf.ProgramSpec) error {
	want := len(e.proto(kind).Params)
	params := paramsOf(program)
	if len(params) == 0 {
		return nil
	}

	if have := len(params); have > want {
		fix := "remove the extra arguments"
		if kind == Pre {
			fix += ", or make it a Post hook or an Observer"
		}
		return &refusal{fmt.Sprintf("takes %d arguments, but %s hooks get %d", have, kind, want), fix}
	}

	if context := contextOf(params[0]); context != "" && context != e.typ.context && program.Type == ebpf.Extension {
		return &refusal{
			fmt.Sprintf("takes a %s, and the entrypoint's context is a %s", context, e.typ.context),
			"write the hook for the entrypoint's type",
		}
	}
	return nil
}

// paramsOf returns the arguments of a program, if it has BTF.
func paramsOf(program *ebpf.ProgramSpec) []btf.FuncParam {
	if len(program.Instructions) == 0 {
		return nil // the linker reports this
	}
	if f := btf.FuncMetadata(&program.Instructions[0]); f != nil {
		if proto, ok := f.Type.(*btf.FuncProto); ok {
			return proto.Params
		}
	}
	return nil
}

// contextOf returns the name of the struct that an argument points to.
func contextOf(param btf.FuncParam) string {
	pointer, ok := btf.UnderlyingType(param.Type).(*btf.Pointer)
	if !ok {
		return ""
	}
	target, ok := btf.UnderlyingType(pointer.Target).(*btf.Struct)
	if !ok {
		return ""
	}
	return target.Name
}

// oneOf lists the programs of a collection for an error.
func oneOf(spec *ebpf.CollectionSpec) string {
	names := slices.Sorted(maps.Keys(spec.Programs))
	for i, name := range names {
		names[i] = printable(name)
	}

	switch len(names) {
	case 0:
		return "a program: the collection has none"
	case 1:
		return names[0]
	default:
		return "one of " + strings.Join(names, ", ")
	}
}

// nilEntry returns the name of a program, map or variable that is nil, or the empty string.
func nilEntry(spec *ebpf.CollectionSpec) string {
	return cmp.Or(firstNil("program", spec.Programs), firstNil("map", spec.Maps), firstNil("variable", spec.Variables))
}

func firstNil[T any](what string, entries map[string]*T) string {
	for _, name := range slices.Sorted(maps.Keys(entries)) {
		if entries[name] == nil {
			return fmt.Sprintf("%s %q", what, name)
		}
	}
	return ""
}

// sameType compares program types. SchedCLS and SchedACT count as equal: they have the same context and verdicts.
func sameType(a, b *ebpf.ProgramSpec) bool {
	isTC := func(p *ebpf.ProgramSpec) bool { return p.Type == ebpf.SchedCLS || p.Type == ebpf.SchedACT }
	return a.Type == b.Type || (isTC(a) && isTC(b))
}

// hookError adds the hook to an error.
func hookError(h *Hook, err error) error {
	var r *refusal
	if !errors.As(err, &r) {
		return fmt.Errorf("hook %q at entrypoint %q: %w", h.ID(), h.Entrypoint, err)
	}
	return &HookError{Entrypoint: h.Entrypoint, Owner: h.Owner, Hook: h.Name, Reason: r.reason, Fix: r.fix}
}

// error adds the entrypoint to an error about its original.
func (e *entrypoint) error(err error) error {
	return hookError(&Hook{Entrypoint: e.name}, err)
}

// partError returns an error about a part.
func (e *entrypoint) partError(p *part, reason, fix string) error {
	if h := p.hook; h != nil {
		return hookError(&h.Hook, &refusal{reason, fix})
	}
	return e.error(&refusal{reason, fix})
}
