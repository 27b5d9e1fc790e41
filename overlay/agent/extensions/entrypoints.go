package extensions

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"time"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	nodehost "github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
)

// entrypoints returns the attachment for a place, with the agent's own code.
func (x *Host) entrypoints(place extension.Kind, link netif.Link) extension.Attachment {
	kind := place
	if place == extension.Overlay {
		kind = x.tunnelKind()
	}

	a := x.passAll(kind, link)
	a.Name = string(place)
	if x.hasProgram(place) {
		x.addCode(&a)
	}
	return a
}

// passAll returns an attachment whose programs pass everything, and exist only to be hooked.
func (x *Host) passAll(kind extension.Kind, link netif.Link) extension.Attachment {
	var points attach.Points
	var aliases map[string]string
	switch kind {
	case extension.XDP:
		points = attach.Points{attach.XDP{Interface: link.Index}: "xdp"}
	case extension.Socket:
		points = attach.Points{
			attach.Cgroup{Path: x.opts.Cgroup, Type: ebpf.AttachCGroupInet4Connect}: "connect4",
			attach.Cgroup{Path: x.opts.Cgroup, Type: ebpf.AttachCGroupInet6Connect}: "connect6",
		}
		aliases = map[string]string{"connect4": "cil_sock4_connect", "connect6": "cil_sock6_connect"}
	default:
		const ingress, egress = false, true
		points = attach.Points{
			x.tcPoint(link, ingress): "from_" + string(kind), x.tcPoint(link, egress): "to_" + string(kind),
		}
	}

	spec, _ := attach.PassAll(points) // it supports these points
	if kind == extension.XDP {
		spec.Programs["xdp"].Flags = xdpFlags(link.MTU)
	}

	return extension.Attachment{
		Context: extension.Context{Kind: kind, Interface: link.Name}, Spec: spec, Points: points,
		Aliases: aliases, Plan: datapath.Options{Counters: true},
	}
}

// tunnelKind returns WireGuard for any layer 3 device, because Overlay hooks expect an Ethernet header.
func (x *Host) tunnelKind() extension.Kind {
	switch backend, _ := overlay.Describe(x.config.Backend); backend.DeviceKind {
	case "wireguard", "tuntap", "ipip", "sit", "ip6tnl", "gre", "ip6gre", "vti", "vti6", "xfrm", "bareudp":
		return extension.WireGuard
	}
	return extension.Overlay
}

// xdpFlags returns BPF_F_XDP_HAS_FRAGS for jumbo frames, which drivers do not keep in one buffer.
func xdpFlags(mtu int) uint32 {
	if mtu > 3000 {
		return 1 << 5
	}
	return 0
}

// filterPriority leaves the low numbers to other tools, which usually take 1.
const filterPriority = 155

// tcPoint returns a link's TC hook point. With TCX we attach first, because any earlier program could skip the hooks.
// The entrypoints do not skip later programs unless a hook does.
func (x *Host) tcPoint(link netif.Link, egress bool) attach.Point {
	if x.lacksTCX.Load() {
		return attach.Clsact{Interface: link.Index, Egress: egress, Priority: filterPriority}
	}
	return attach.TCX{Interface: link.Index, Egress: egress, Before: "*"}
}

// placeOf returns the name of a pod's attachment in the extension host.
func placeOf(pod server.Attachment) string { return "pod/" + pod.ContainerID + "/" + pod.IfName }

// awaitHost returns the host, or nil if this node cannot run one.
func (x *Host) awaitHost(ctx context.Context) (*extension.Host, error) {
	select {
	case <-x.tried:
		return x.host.Load(), nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// podAdded attaches a new pod's entrypoints. If that fails and they are not required, the pod starts anyway and gets
// them later.
func (x *Host) podAdded(ctx context.Context, pod server.Attachment) error {
	if !slices.Contains(x.linkPlaces(), extension.Pod) {
		return x.podRemoved(ctx, pod)
	}

	host, err := x.awaitHost(ctx)
	if err != nil {
		return err
	}

	defer x.pods.Store(placeOf(pod), pod) // last, so that followPods does not attach it at the same time
	err = errNoHost
	if host != nil {
		err = x.attachPod(ctx, host, pod)
	}

	switch {
	case err == nil:
		return nil
	case !x.required() && !errors.As(err, new(*extension.Error)):
		return nil
	case host == nil && x.hasProgram(extension.Pod):
		return cni.Errorf(cni.CodeTryAgain, "the eBPF programs for pods are not loaded; see the agent's warnings")
	case host == nil:
		return cni.Errorf(cni.CodeTryAgain, "the pod must wait, because an extension may be required (policy Always), and %v",
			err)
	case errors.Is(err, extension.ErrUnavailable):
		return cni.Errorf(cni.CodeTryAgain, "%v", err)
	}
	return err
}

func (x *Host) attachPod(ctx context.Context, host *extension.Host, pod server.Attachment) error {
	link, err := nodehost.Link(pod.Link)
	if err != nil {
		return err
	}

	a := x.entrypoints(extension.Pod, link)
	a.Name = placeOf(pod)
	a.Context.PodNamespace, a.Context.PodName = pod.PodNamespace, pod.PodName
	return x.attach(ctx, host, a)
}

// podRemoved detaches a pod. It succeeds even if no host is running, because the next one removes the pod's pins.
func (x *Host) podRemoved(ctx context.Context, pod server.Attachment) error {
	x.pods.Delete(placeOf(pod))
	x.refused.Delete(placeOf(pod))
	x.attached.Delete(placeOf(pod))

	host, err := x.awaitHost(ctx)
	if host == nil {
		return err
	}
	return host.Detach(ctx, placeOf(pod))
}

// followPods attaches the pods that the host lacks. It also removes the pins of pods that went away without a DEL, or
// while no host was running.
func (x *Host) followPods(ctx context.Context, host *extension.Host) {
	for {
		requested := map[string]bool{} // by this agent, whereas a recovered place is known only from its pins
		for _, a := range host.Status().Attachments {
			requested[a.Name] = a.State != extension.Recovered
			_, known := x.pods.Load(a.Name)
			orphaned := !known && !requested[a.Name]
			if (orphaned || podEnded(a)) && podGone(ctx, host, a.Name) {
				_ = host.Detach(ctx, a.Name) // the next round repeats it
			}
		}

		for name, pod := range x.pods.Range {
			if pod := pod.(server.Attachment); !requested[placeOf(pod)] {
				_ = x.attachPod(ctx, host, pod) // reported as a warning
				if _, still := x.pods.Load(name); !still {
					_ = x.podRemoved(ctx, pod) // its DEL arrived while we were attaching it
				}
			}
		}

		if !wait.Sleep(ctx, status.QuickRetry) {
			return
		}
	}
}

// podEnded reports whether a place is a pod that lost its hook points because its link no longer exists.
func podEnded(a extension.AttachmentStatus) bool {
	if a.Context.Kind != extension.Pod || !errors.Is(a.Lost, attach.ErrGone) {
		return false
	}
	_, err := nodehost.Link(a.Context.Interface)
	return errors.Is(err, netif.ErrNotFound)
}

// podGone reports whether a place is a pod that has lost all its entrypoints with its link.
func podGone(ctx context.Context, host *extension.Host, name string) bool {
	if !strings.HasPrefix(name, "pod/") {
		return false
	}
	s, err := host.Inspect(ctx, name)
	return err == nil &&
		!slices.ContainsFunc(s.Points, func(p attach.PointStatus) bool { return !errors.Is(p.Err, attach.ErrGone) })
}

// podCheck fails unless all of the pod's entrypoints are attached. A pod that was allowed to start without entrypoints
// passes.
func (x *Host) podCheck(ctx context.Context, pod server.Attachment) error {
	if !slices.Contains(x.linkPlaces(), extension.Pod) {
		return nil
	}

	host, err := x.awaitHost(ctx)
	if host == nil && x.required() {
		return cni.Errorf(cni.CodeNotAvailable, "%w", cmp.Or(err, errNoHost)) // not the pod's fault
	}
	if host == nil {
		return err
	}

	s, err := host.Inspect(ctx, placeOf(pod))
	if errors.Is(err, fs.ErrNotExist) && !x.required() {
		return nil
	}
	if err != nil {
		return err
	}

	// A hook point that the host could not repair is missing from the generation altogether.
	for _, name := range []string{"from_pod", "to_pod"} {
		if !slices.ContainsFunc(s.Points, func(p attach.PointStatus) bool { return p.Program == name }) {
			s.Points = append(s.Points, attach.PointStatus{Program: name, Err: attach.ErrGone})
		}
	}

	for _, p := range s.Points {
		if p.Err != nil {
			err = errors.Join(err, fmt.Errorf("entrypoint %s: %w", p.Program, p.Err))
		}
	}
	return x.adviser.rewriteHints(err)
}

// followDevices keeps the entrypoints of the node on its current devices.
func (x *Host) followDevices(ctx context.Context, host *extension.Host) {
	attached := map[extension.Kind]netif.Link{}
	for _, kind := range []extension.Kind{extension.Overlay, extension.Device, extension.XDP, extension.Socket} {
		if slices.Contains(x.places(), kind) {
			attached[kind] = netif.Link{}
		} else if err := host.Detach(ctx, string(kind)); err != nil {
			x.config.Log.Warn("cannot detach unused eBPF entrypoints", "error", err)
		}
	}

	for again := time.Tick(status.QuickRetry); ; {
		for kind, old := range attached {
			link := x.device(kind)
			changed := link.Index != old.Index || link.Name != old.Name || xdpFlags(link.MTU) != xdpFlags(old.MTU)
			if link.Index != 0 && changed {
				_ = x.attach(ctx, host, x.entrypoints(kind, link)) // reported as a warning
				if _, refused := x.refused.Load(string(kind)); !refused {
					attached[kind] = link
				}
			}
		}

		select {
		case <-ctx.Done():
			return
		case <-x.moved:
		case <-again:
		}
	}
}

// attach hands an attachment to the host, and records a refusal if the host does not keep it. If the host keeps it, it
// retries a failed load by itself.
func (x *Host) attach(ctx context.Context, host *extension.Host, a extension.Attachment) error {
	x.attached.Store(a.Name, a.Points)
	err := x.adviser.rewriteHints(host.Attach(ctx, a))
	kept := err == nil ||
		slices.ContainsFunc(host.Status().Attachments, func(s extension.AttachmentStatus) bool { return s.Name == a.Name })

	var changed bool
	if kept {
		_, changed = x.refused.LoadAndDelete(a.Name)
	} else {
		before, _ := x.refused.Swap(a.Name, err.Error())
		changed = before != err.Error()
	}
	if changed {
		x.node.Refresh()
	}
	return err
}

// device returns the tunnel device, or the interface with the node's address. It is zero while it is unknown, and for a
// backend without a device. For the cgroup it returns a stand-in without a name.
func (x *Host) device(kind extension.Kind) (link netif.Link) {
	switch self := x.node.Self(); {
	case kind == extension.Socket:
		link.Index = -1
	case kind == extension.Overlay:
		backend, _ := overlay.Describe(x.config.Backend)
		link, _ = nodehost.Link(backend.Device)
	case self != nil:
		link = nodehost.LinkWith(self.Underlay)
	}
	return link
}
