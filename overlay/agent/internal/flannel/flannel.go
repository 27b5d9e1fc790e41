// Package flannel takes a node over from flannel while its pods run, and gives it back.
// docs/run/migrate-from-flannel.md has the procedure.
//
// Both networks have the same Pod CIDRs, bridge and leases, and each has its own tunnel. A node receives from both
// tunnels and sends through one, so nodes in neighboring steps reach each other. The package does not store anything:
// a [Step] is a desired state, which [Config.Apply] reaches from any other. A [Migration] does that in a running
// agent.
package flannel

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/advice"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// Page is the URL of the migration guide, for messages.
const Page = advice.RepoURL + "docs/run/migrate-from-flannel.md"

// A Step is the value of the flag -flannel. With the zero value the agent never changes flannel.
type Step string

// These are the steps, in their order.
const (
	Beside Step = "beside" // the node sends over flannel's routes
	Bypass Step = "bypass" // the node sends over ours, and still receives on flannel's devices
	Remove Step = "remove" // nothing of flannel is left on the node
)

var _ flag.Value = (*Step)(nil)

// Set implements [flag.Value].
func (s *Step) Set(text string) error {
	if !slices.Contains([]Step{"", Beside, Bypass, Remove}, Step(text)) {
		return errors.New("it is not a migration step; use beside, bypass or remove")
	}
	*s = Step(text)
	return nil
}

// String implements [flag.Value].
func (s *Step) String() string { return string(*s) }

// Config describes the agent that takes over from flannel.
type Config struct {
	Step          Step
	Files         conflist.Settings
	DeviceKind    string // of our tunnel
	Port, VNI     int    // of our tunnel
	AcceptForward bool   // the agent's rules replace flannel's in a chain with the policy drop

	MTU        int            // -mtu, or 0
	Offloads   bool           // our device offloads checksums, and a setting can change that
	Masquerade Choice         // -masquerade
	KeepSource []netip.Prefix // -keep-source
}

// A State has the parts of flannel on this node.
type State struct {
	Conflist *Conflist // nil: -conf-dir has none
	Devices  []netif.Link
	Rules    []string // chains and tables in nftables
	OldPods  int      // pods on the bridge whose links have no alias

	// These fields count routes to the Pod CIDRs of other nodes. They are zero without a topology.
	Leading int // flannel's routes that the kernel prefers to ours
	Missing int // Pod CIDRs without such a route

	Strict []string // links of its direct routes that have a strict reverse path filter

	settings
	bridge       netif.Link
	leading      map[netip.Prefix]bool
	hasOwnDevice bool
}

// Found reports whether any part of flannel, other than its pods, is on the node.
func (s State) Found() bool { return s.Conflist != nil || len(s.Devices)+len(s.Rules) > 0 }

// String lists the parts.
func (s State) String() string {
	var parts []string
	if s.Conflist != nil {
		parts = append(parts, s.Conflist.Path)
	}
	for _, link := range s.Devices {
		parts = append(parts, link.Name)
	}
	return strings.Join(append(parts, s.Rules...), ", ")
}

// Observe reads flannel's state from the node.
func (c Config) Observe(ctx context.Context, t overlay.Topology) (State, error) {
	s, err := c.readLinks(ctx)
	if err != nil {
		return s, err
	}

	s.Conflist = findConflist(c.Files.Dir)
	s.Rules = findRules()
	if s.Found() {
		s.self = t.Self
		s.env = readEnv(c.subnetFile())
		err = s.readRoutes(podCIDRs(t))
	}
	return s, err
}

func (c Config) readLinks(ctx context.Context) (s State, _ error) {
	links, err := host.Snapshot(ctx)
	s.bridge, _ = host.Named(links, c.Files.Bridge)
	_, s.hasOwnDevice = host.Named(links, c.Files.Device)

	device := regexp.MustCompile(`^flannel(\.\d+|-v6\.\d+|\d+|-wg|-wg-v6|\.ipip)$`)
	for _, link := range links {
		switch {
		case device.MatchString(link.Name) && link.Name != c.Files.Device && link.Kind != "bridge":
			s.Devices = append(s.Devices, link)
		case link.Master != 0 && link.Master == s.bridge.Index && link.Paired() && link.Alias == "" && link.Up:
			s.OldPods++
		}
	}
	return s, err
}

// podCIDRs returns the Pod CIDRs of the other nodes by their first address, which both networks use as next hop.
func podCIDRs(t overlay.Topology) map[netip.Addr]netip.Prefix {
	all := map[netip.Addr]netip.Prefix{}
	for _, peer := range t.Peers {
		for _, cidr := range peer.PodCIDRs {
			sameFamily := func(own netip.Prefix) bool { return own.Addr().Is4() == cidr.Addr().Is4() }
			if t.Self != nil && slices.ContainsFunc(t.Self.PodCIDRs, sameFamily) {
				all[cidr.Addr()] = cidr
			}
		}
	}
	return all
}

// Explains reports whether a finding of the backend is about a leading route of flannel.
func (s State) Explains(f reconcile.Finding) bool { return s.leading[hostnet.DuplicateRoute(f)] }

// Unsupported returns an error if this flannel setup can be replaced only by draining the node.
func (c Config) Unsupported(s State) error {
	for _, link := range s.Devices {
		if link.Kind != "vxlan" {
			return fmt.Errorf("%s belongs to a flannel backend other than vxlan and host-gw, "+
				"so a live migration is not possible; migrate by draining the nodes; see %s", link.Name, Page)
		}
	}

	switch f := s.Conflist; {
	case f == nil && len(s.Devices) > 0:
		return fmt.Errorf("%s exists, but %s has no flannel conflist, as with k3s and Canal; "+
			"migrate by draining the nodes (see %s), or set flannel=remove if flanneld is gone from all nodes",
			s.Devices[0].Name, c.Files.Dir, Page)
	case f != nil && (f.Delegate.Type != "bridge" || f.IPAM.Type != "host-local"):
		return fmt.Errorf("%s uses %s and %s instead of bridge and host-local; migrate by draining the nodes; see %s",
			f.Path, f.Delegate.Type, f.IPAM.Type, Page)
	}
	return nil
}

// Unplanned returns the finding for a node that has parts of flannel, although the agent has no step. None of these
// parts shows whether flanneld runs, so the fix covers both cases.
func (c Config) Unplanned(s State) reconcile.Finding {
	migrate := "deploy with the preset from-flannel.yaml, which sets flannel=beside"
	if s.Conflist == nil || c.Unsupported(s) != nil {
		migrate = "drain the nodes, because k3s, Canal and backends other than vxlan and host-gw cannot migrate live"
	}

	return reconcile.Finding{
		Code: codes.FlannelPresent, Subject: pluginType,
		Message: fmt.Sprintf("flannel is on this node (%v), and -flannel is not set", s),
		Fix: fmt.Sprintf("if it still runs, migrate instead of removing it node by node: %s; "+
			"if it is gone from all nodes, set flannel=remove; see %s", migrate, Page),
	}
}

// isConfigured reports whether an agent has set this node up. The conflist outlasts a reboot, and the device a deleted
// conflist.
func (c Config) isConfigured(s State) bool {
	replacesFlannels := s.Conflist != nil && s.Conflist.Path == c.Files.Path()
	hasConflist := c.Files.Own() != nil && !replacesFlannels
	return hasConflist || s.hasOwnDevice
}

// Obstacles returns the reasons why the agent must not start with this step, joined.
func (c Config) Obstacles(s State) error {
	switch c.Step {
	case "":
		// Two networks would compete for the same Pod CIDRs. But stopping would not help a node that has our pods.
		if s.Found() && !c.isConfigured(s) {
			return c.Unplanned(s)
		}
		return nil
	case Remove:
		return c.lostSettings(s)
	}

	if c.DeviceKind != "vxlan" {
		return fmt.Errorf("-flannel=%s needs the backend vxlan; change the backend after -flannel=remove", c.Step)
	}
	if err := c.Unsupported(s); err != nil || s.Conflist == nil {
		return err
	}
	return errors.Join(c.mismatches(*s.Conflist), c.lostSettings(s))
}

// mismatches compares the names that old and new pods have to share.
func (c Config) mismatches(f Conflist) (all error) {
	if c.Files.UsedBridge() == "" {
		return errors.New("-plugin: flannel's pods are on a bridge; set -plugin=bridge")
	}

	for _, key := range []struct{ flag, ours, theirs string }{
		{"network", c.Files.Network, f.Name},
		{"bridge", c.Files.Bridge, f.Delegate.Bridge},
		{"data-dir", c.Files.DataDir, f.IPAM.DataDir},
	} {
		if key.ours != key.theirs {
			all = errors.Join(all, fmt.Errorf("-%s=%s: flannel's pods use %s (%s); set -%[1]s=%[3]s",
				key.flag, key.ours, key.theirs, f.Path))
		}
	}
	return all
}

// StrictFilters returns an error if the node would drop the packets of nodes that still send by direct routes.
func (s State) StrictFilters() (all error) {
	for _, link := range s.Strict {
		all = errors.Join(all, fmt.Errorf("%s: its reverse path filter is strict, so flannel's routes over it stay in use; "+
			"set sysctl net.ipv4.conf.%s.rp_filter=2", link, strings.ReplaceAll(link, ".", "/")))
	}
	return all
}

// Apply brings the node to the step, and returns its previous state. carries reports whether our backend has all its
// routes and rules, and our conflist is in place; until then no part of flannel is removed.
func (c Config) Apply(ctx context.Context, t overlay.Topology, carries bool) (State, error) {
	s, err := c.Observe(ctx, t)
	if err != nil || t.Self == nil {
		return s, err
	}

	if s.Found() {
		if err := s.steer(t, c.Step == Beside); err != nil {
			return s, err
		}
	}

	if c.Step != Remove || s.Leading > 0 || !carries {
		return s, nil
	}
	if s.Found() {
		if err := errors.Join(s.removeLinks(), removeRules(c.AcceptForward)); err != nil {
			return s, err
		}
	}

	if s.Conflist != nil { // remove it after the routes, because it is the only sign of host-gw
		err = removeFile(s.Conflist.Path)
	}
	return s, errors.Join(err, c.removeFiles(ctx, s.OldPods), c.adoptBridge(s))
}

// adoptBridge sets our alias on the bridge once flannel's last pod is gone, so that the agent repairs the bridge and
// uninstall removes it. Setting it earlier would exclude those pods from MTU changes.
func (c Config) adoptBridge(s State) error {
	ours := c.Files.Is(c.Files.First().Type, conflist.BridgeType)
	if s.bridge.Kind != "bridge" || s.bridge.Alias != "" || s.OldPods > 0 || !ours {
		return nil
	}

	ns, err := netif.Current()
	if err != nil {
		return err
	}
	defer ns.Close()
	return ns.On(s.bridge).SetAlias(bridge.Mark)
}
