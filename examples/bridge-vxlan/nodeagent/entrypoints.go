package nodeagent

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
)

// entrypoints returns the programs for a place. The kernel forwards the packets of this network, so the programs pass
// everything and exist only for their hooks.
func (x *extensions) entrypoints(kind extension.Kind, link netif.Link) extension.Attachment {
	const tcNext, xdpPass, allow = -1, 2, 1
	a := extension.Attachment{
		Name: string(kind), Context: extension.Context{Kind: kind, Interface: link.Name},
		Spec: &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{}}, Points: attach.Points{}, Plan: datapath.Options{Counters: true},
	}
	add := func(name string, at attach.Point, p ebpf.ProgramSpec, verdict int32) {
		p.Name, p.License = name, "Dual BSD/GPL" // linked hooks can call the helpers that need the GPL
		p.Instructions = asm.Instructions{asm.Mov.Imm(asm.R0, verdict), asm.Return()}
		a.Spec.Programs[name], a.Points[at] = &p, name
	}
	switch kind {
	case extension.XDP:
		add("xdp", attach.XDP{Interface: link.Index}, ebpf.ProgramSpec{Type: ebpf.XDP, AttachType: ebpf.AttachXDP, Flags: xdpFlags(link.MTU)}, xdpPass)
	case extension.Socket:
		for name, t := range map[string]ebpf.AttachType{"connect4": ebpf.AttachCGroupInet4Connect, "connect6": ebpf.AttachCGroupInet6Connect} {
			add(name, attach.Cgroup{Path: x.cgroup, Type: t}, ebpf.ProgramSpec{Type: ebpf.CGroupSockAddr, AttachType: t}, allow)
		}
	default:
		add("from_"+string(kind), x.tcPoint(link, false), ebpf.ProgramSpec{Type: ebpf.SchedCLS}, tcNext)
		add("to_"+string(kind), x.tcPoint(link, true), ebpf.ProgramSpec{Type: ebpf.SchedCLS}, tcNext)
	}
	return a
}

// xdpFlags returns BPF_F_XDP_HAS_FRAGS for jumbo frames, which drivers do not keep in one buffer.
func xdpFlags(mtu int) uint32 {
	if mtu > 3000 {
		return 1 << 5
	}
	return 0
}

func (x *extensions) tcPoint(link netif.Link, egress bool) attach.Point {
	if support, _ := x.support(); support.TCX != nil {
		return attach.Clsact{Interface: link.Index, Egress: egress, Priority: 155} // other tools usually take 1
	}
	return attach.TCX{Interface: link.Index, Egress: egress}
}

func placeOf(pod server.Attachment) string { return "pod/" + pod.ContainerID + "/" + pod.IfName }

func (x *extensions) podAdded(ctx context.Context, pod server.Attachment) error {
	if !slices.Contains(x.kinds(), extension.Pod) {
		return x.podRemoved(ctx, pod)
	}
	node, err := netif.Current()
	if err != nil {
		return err
	}
	defer node.Close()
	link, err := node.Link(pod.Link)
	if err != nil {
		return err
	}
	a := x.entrypoints(extension.Pod, link)
	a.Name, a.Context.PodNamespace, a.Context.PodName = placeOf(pod), pod.PodNamespace, pod.PodName
	if err = x.host.Attach(ctx, a); errors.Is(err, extension.ErrUnavailable) {
		return cni.Errorf(cni.CodeTryAgain, "%v", err)
	}
	return err
}

func (x *extensions) podRemoved(ctx context.Context, pod server.Attachment) error {
	return x.host.Detach(ctx, placeOf(pod))
}

// podCheck fails unless each entrypoint of the pod is attached. After another tool has detached one, the next generation does
// not have its point.
func (x *extensions) podCheck(ctx context.Context, pod server.Attachment) error {
	if !slices.Contains(x.kinds(), extension.Pod) {
		return nil
	}
	s, err := x.host.Inspect(ctx, placeOf(pod))
	if err != nil {
		return err
	}
	for _, name := range slices.Sorted(maps.Values(x.entrypoints(extension.Pod, netif.Link{}).Points)) {
		if !slices.ContainsFunc(s.Points, func(p attach.PointStatus) bool { return p.Program == name }) {
			s.Points = append(s.Points, attach.PointStatus{Program: name, Err: attach.ErrGone})
		}
	}
	for _, p := range s.Points {
		if p.Err != nil {
			err = errors.Join(err, fmt.Errorf("entrypoint %s: %w", p.Program, p.Err))
		}
	}
	return err
}

func (x *extensions) watchDevices(ctx context.Context) error {
	node, err := netif.Current()
	if err != nil {
		return err
	}
	defer node.Close()
	return node.Watch(ctx, func() { nudge(x.moved) })
}

// followDevices keeps the entrypoints of the node on its current devices.
func (x *extensions) followDevices(ctx context.Context) error {
	node, err := netif.Current()
	if err != nil {
		return err
	}
	defer node.Close()
	attached := map[extension.Kind]netif.Link{}
	for _, kind := range []extension.Kind{extension.Overlay, extension.Device, extension.XDP, extension.Socket} {
		if slices.Contains(x.kinds(), kind) {
			attached[kind] = netif.Link{}
		} else if kind == extension.Socket && x.cgroup != "" {
			x.attach(ctx, kind, netif.Link{})
		} else if err := x.host.Detach(ctx, string(kind)); err != nil {
			x.agent.log.Warn("unused entrypoints stay", "error", err)
		}
	}
	for {
		for kind, old := range attached {
			link := x.device(node, kind)
			changed := link.Index != old.Index || link.Name != old.Name || xdpFlags(link.MTU) != xdpFlags(old.MTU)
			if link.Index != 0 && changed && x.attach(ctx, kind, link) {
				attached[kind] = link
			}
		}
		select {
		case <-ctx.Done():
			return nil
		case <-x.moved:
		}
	}
}

// attach reports whether the host has the attachment, and so repeats a failed load by itself.
func (x *extensions) attach(ctx context.Context, kind extension.Kind, link netif.Link) bool {
	err := x.host.Attach(ctx, x.entrypoints(kind, link))
	kept := slices.ContainsFunc(x.host.Status().Attachments, func(a extension.AttachmentStatus) bool { return a.Name == string(kind) })
	if !kept && ctx.Err() == nil {
		x.agent.log.Warn("entrypoints are not attached", "place", kind, "error", err)
	}
	return kept
}

// device returns the tunnel device, or the interface with the node's address. It is zero while it is unknown.
func (x *extensions) device(node *netif.Namespace, kind extension.Kind) netif.Link {
	if kind == extension.Overlay {
		link, _ := node.Link(x.agent.opts.device)
		return link
	}
	topology, _ := x.agent.tracker.Summary()
	if topology.Self == nil {
		return netif.Link{}
	}
	links, _ := node.Links()
	for _, link := range links {
		addresses, _ := node.Addresses(link.Name)
		if slices.ContainsFunc(addresses, func(p netip.Prefix) bool { return p.Addr() == topology.Self.Underlay }) {
			return link
		}
	}
	return netif.Link{}
}
