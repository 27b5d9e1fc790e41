package extension

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"strings"

	"github.com/cilium/ebpf"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
)

// Kind is the purpose of a collection. It is empty in a request with a kind that this version does not have.
type Kind string

// The kinds of collections.
const (
	Pod       Kind = "pod"       // TC programs on the node's end of a pod's link; Cilium's LXC
	Device    Kind = "device"    // TC programs on an interface of the node; Cilium's Host
	Overlay   Kind = "overlay"   // TC programs on a tunnel device
	WireGuard Kind = "wireguard" // TC programs on a tunnel device without Ethernet headers, such as WireGuard
	XDP       Kind = "xdp"       // the XDP program of an interface
	Socket    Kind = "socket"    // programs of a cgroup
)

// Context describes the place at which a collection runs.
type Context struct {
	Kind                             Kind
	Interface                        string // not for Socket
	PodNamespace, PodName, Container string // only for Pod; may be empty
}

// place names a pod across its sandboxes, each of which has another interface, or else a device or the cgroup.
func (c Context) place() string {
	if c.PodName != "" {
		return c.PodNamespace + "/" + c.PodName
	}
	return cmp.Or(c.Interface, string(c.Kind))
}

// Request describes a collection that a host is about to load.
type Request struct {
	Context     Context
	HostVersion string
	Config      *anypb.Any // defined by the host; may be nil

	Programs map[string]*ebpf.ProgramSpec // with Type, AttachType, SectionName, License and Flags
	Maps     map[string]*ebpf.MapSpec     // the maps that the extension may use, with type, sizes, flags and pinning

	// Plain reports a host that has only Cilium's protocol. It takes one pre and one post hook for each entrypoint, does
	// not send the flags of programs, and ignores Priority and Uniform. An answer with an observer, Proceed,
	// AfterTermination or Requires fails, as does a hook at a program that runs as a tail call.
	//
	// Cilium's BestEffort forgives only a failure of Prepare. So after hooks have failed to load on such a host, Serve
	// fails Prepare for the same hooks: at first for five seconds, and after repeated failures for up to five minutes. It
	// does so only for that pod or device, until two different ones have failed with no success in between.
	Plain bool
}

// Answer has the hooks of an extension for a collection. The zero value leaves the collection as it is.
type Answer struct {
	Hooks []Hook

	// Constants has values for global constants of the object, as for [ebpf.VariableSpec.Set].
	Constants map[string]any

	// Uniform promises that the answer does not depend on the names in the context. The host then asks once for all
	// such collections, and attaches new ones with these hooks while the extension is down.
	Uniform bool

	// Requires names extensions that must have hooks in the same collection. Without them, this extension fails.
	Requires []string
}

// Hook is a [datapath.Hook] whose owner is the extension.
type Hook struct {
	Entrypoint string // a key of Request.Programs
	Kind       datapath.Kind
	Program    string // in Server.Object; a post hook or observer takes the verdict as its second argument
	Name       string // unique at the entrypoint; default: the name of the kind

	Before, After    []string // "extension" or "extension/hook"
	Priority         int
	Proceed          []int32
	AfterTermination bool

	// Frags declares that a program of Server.Instrument handles XDP frags. In an object, the section "xdp.frags" does.
	Frags bool
}

// flagFrags is BPF_F_XDP_HAS_FRAGS.
const flagFrags = 1 << 5

// encode returns nil for an unknown kind. Names of interfaces may be any bytes, but protobuf strings are UTF-8.
func (c Context) encode() *wire.Context {
	device := &wire.Device{Iface: &wire.Interface{Name: validUTF8(c.Interface)}}
	pod := &wire.Pod{
		Namespace: validUTF8(c.PodNamespace), Name: validUTF8(c.PodName), ContainerName: validUTF8(c.Container),
	}

	switch c.Kind {
	case Pod:
		return &wire.Context{Context: &wire.Context_Lxc{Lxc: &wire.Endpoint{Iface: device.Iface, PodInfo: pod}}}
	case Device:
		return &wire.Context{Context: &wire.Context_Host{Host: device}}
	case Overlay:
		return &wire.Context{Context: &wire.Context_Overlay{Overlay: device}}
	case WireGuard:
		return &wire.Context{Context: &wire.Context_Wireguard{Wireguard: device}}
	case XDP:
		return &wire.Context{Context: &wire.Context_Xdp{Xdp: device}}
	case Socket:
		return &wire.Context{Context: &wire.Context_Socket{Socket: &wire.Sockets{}}}
	}
	return nil
}

func validUTF8(text string) string { return strings.ToValidUTF8(text, "\uFFFD") }

func decodeContext(c *wire.Context) Context {
	if endpoint := c.GetLxc(); endpoint != nil {
		pod := endpoint.GetPodInfo()
		return Context{
			Kind: Pod, Interface: endpoint.GetIface().GetName(),
			PodNamespace: pod.GetNamespace(), PodName: pod.GetName(), Container: pod.GetContainerName(),
		}
	}
	if c.GetSocket() != nil {
		return Context{Kind: Socket}
	}

	for kind, device := range map[Kind]*wire.Device{
		Device: c.GetHost(), Overlay: c.GetOverlay(), WireGuard: c.GetWireguard(), XDP: c.GetXdp(),
	} {
		if device != nil {
			return Context{Kind: kind, Interface: device.GetIface().GetName()}
		}
	}
	return Context{}
}

// encodeSpec summarizes a collection for a Prepare request, without its code. Maps that the extension may not use are
// marked as withheld.
func encodeSpec(spec *ebpf.CollectionSpec, to Extension) *wire.CollectionSpec {
	c := &wire.CollectionSpec{Programs: map[string]*wire.ProgramSpec{}, Maps: map[string]*wire.MapSpec{}}
	for name, p := range spec.Programs {
		c.Programs[name] = &wire.ProgramSpec{
			Type: uint32(p.Type), AttachType: uint32(p.AttachType), SectionName: p.SectionName,
			License: p.License, Flags: p.Flags,
		}
	}

	for name, m := range spec.Maps {
		c.Maps[name] = &wire.MapSpec{
			Type: uint32(m.Type), KeySize: m.KeySize, ValueSize: m.ValueSize, MaxEntries: m.MaxEntries, Flags: m.Flags,
			PinType: uint32(m.Pinning), Withheld: !to.granted(name),
		}
	}
	return c
}

func decodeRequest(w *wire.PrepareRequest) *Request {
	r := &Request{
		Context: decodeContext(w.AttachmentContext), Config: w.Config, Plain: w.Features == nil,
		Programs: map[string]*ebpf.ProgramSpec{}, Maps: map[string]*ebpf.MapSpec{},
	}

	for name, p := range w.Collection.GetPrograms() {
		r.Programs[name] = &ebpf.ProgramSpec{
			Name: name, Type: ebpf.ProgramType(p.Type), AttachType: ebpf.AttachType(p.AttachType), SectionName: p.SectionName,
			License: p.License, Flags: p.Flags,
		}
	}

	for name, m := range w.Collection.GetMaps() {
		if !m.Withheld {
			r.Maps[name] = &ebpf.MapSpec{
				Name: name, Type: ebpf.MapType(m.Type), KeySize: m.KeySize, ValueSize: m.ValueSize, MaxEntries: m.MaxEntries,
				Flags: m.Flags, Pinning: ebpf.PinType(m.PinType),
			}
		}
	}
	return r
}

func encodeKind(k datapath.Kind) wire.HookType {
	switch k {
	case datapath.Pre:
		return wire.HookType_PRE
	case datapath.Post, datapath.Observer:
		return wire.HookType_POST
	}
	return wire.HookType_HOOK_TYPE_UNKNOWN
}

func (h Hook) encode() *wire.HookSpec {
	w := &wire.HookSpec{
		Type: encodeKind(h.Kind), Observer: h.Kind == datapath.Observer, Target: h.Entrypoint,
		Name: cmp.Or(h.Name, h.Kind.String()), Program: h.Program,
		Priority: int64(h.Priority), Proceed: h.Proceed, AfterTermination: h.AfterTermination, Frags: h.Frags,
	}

	constrain := func(order wire.Order, targets []string) {
		for _, target := range targets {
			owner, name, _ := strings.Cut(target, "/")
			w.Constraints = append(w.Constraints, &wire.Constraint{Order: order, Plugin: owner, Hook: name})
		}
	}
	constrain(wire.Order_BEFORE, h.Before)
	constrain(wire.Order_AFTER, h.After)
	return w
}

func decodeHook(w *wire.HookSpec) Hook {
	h := Hook{
		Entrypoint: w.Target, Program: w.Program, Priority: int(w.Priority), Proceed: w.Proceed,
		AfterTermination: w.AfterTermination, Frags: w.Frags,
	}

	switch {
	case w.Type == wire.HookType_PRE && !w.Observer:
		h.Kind = datapath.Pre
	case w.Type == wire.HookType_POST && w.Observer:
		h.Kind = datapath.Observer
	case w.Type == wire.HookType_POST:
		h.Kind = datapath.Post
	}
	h.Name = cmp.Or(w.Name, h.Kind.String())

	for _, c := range w.Constraints {
		if target := strings.TrimSuffix(c.Plugin+"/"+c.Hook, "/"); c.Order == wire.Order_BEFORE {
			h.Before = append(h.Before, target)
		} else {
			h.After = append(h.After, target)
		}
	}
	return h
}

// digest returns a hash of plain values, which is also a valid name in bpffs.
func digest(values ...any) string {
	h := sha256.New()
	for _, v := range values {
		data, ok := v.([]byte)
		if !ok {
			data = fmt.Append(nil, v)
		}
		fmt.Fprintln(h, len(data))
		_, _ = h.Write(data)
	}
	return fmt.Sprintf("%.16x", h.Sum(nil))
}
