package nodeagent

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"net/http"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/overlay/wireguard"
	"github.com/cnikit/cnikit/reconcile"
)

// The values of -backend and -also-receive.
const (
	byVXLAN     = "vxlan"
	byWireGuard = "wireguard"
)

// linger is how long a former tunnel stays open for agents that see our latest advertisement late. They retry a failed
// API request within a minute.
const linger = 2 * time.Minute

// A tunnel builds the backend from its flags. The flags of an unused backend are accepted, so that only -backend and
// -also-receive change during a rollout.
type tunnel struct {
	backend, alsoReceive string
	minimumMTU           bool
	interruptTraffic     bool
	checksumOffload      bool
	plain                vxlan.Config
	encrypted            wireguard.Config

	flags        *flag.FlagSet
	uninstalling bool
	both         changeover // has the unused backend too, for its removal

	skippedFrom atomic.Pointer[tunnelStep] // nil unless this node has skipped a step
}

func newTunnel() *tunnel {
	return &tunnel{
		backend:   byVXLAN,
		plain:     vxlan.Config{VNI: 5000, Port: 4789, Linger: linger},
		encrypted: wireguard.Config{Device: wireguard.DefaultDevice, Port: wireguard.DefaultPort},
	}
}

func (t *tunnel) feature() agent.Feature {
	return agent.Feature{
		Name: "tunnel", Title: "Tunnel",
		Flags: func(f *flag.FlagSet) {
			t.flags = f
			f.StringVar(&t.backend, "backend", t.backend, "`kind` of tunnel: vxlan, or wireguard to encrypt")
			f.StringVar(&t.alsoReceive, "also-receive", "",
				"also accept the other `kind` of tunnel while a running cluster changes -backend")
			f.BoolVar(&t.interruptTraffic, "interrupt-traffic", false,
				"let a rollout proceed even if it changes -backend without the -also-receive steps, "+
					"or if peers do not answer after a change of -direct")
			f.BoolVar(&t.minimumMTU, "minimum-mtu", false, "give pods the smallest MTU that any node advertises")
		},
		UninstallFlags: func(*flag.FlagSet) { t.uninstalling = true },
		Configure:      t.configure,
		Start:          t.start,
		Check:          t.checkHandshakes,
	}
}

// vxlanFlags returns a feature that only gives these flags a heading.
func (t *tunnel) vxlanFlags() agent.Feature {
	device := func(f *flag.FlagSet) {
		f.StringVar(&t.plain.Device, "device", "", "`name` of the VXLAN device (default: cnikit.VNI)")
		f.Var((*number)(&t.plain.VNI), "vni", "VXLAN network identifier, a `number`")
	}
	return agent.Feature{Title: "VXLAN", UninstallFlags: device, Flags: func(f *flag.FlagSet) {
		device(f)
		f.Var((*number)(&t.plain.Port), "port", "UDP port `number`; to change it, see -advertise and -tunnel-grace")
		f.BoolVar(&t.checksumOffload, "checksum-offload", true,
			"use checksum offload; set it to false if a NIC or NAT corrupts tunneled packets")
	}}
}

// wireguardFlags is like vxlanFlags.
func (t *tunnel) wireguardFlags() agent.Feature {
	c := &t.encrypted
	device := func(f *flag.FlagSet) {
		f.StringVar(&c.Device, "wireguard-device", c.Device, "`name` of the WireGuard device")
		keyFlag(f, &c.KeyFile)
	}
	return agent.Feature{Title: "WireGuard", UninstallFlags: device, Flags: func(f *flag.FlagSet) {
		device(f)
		f.Var((*number)(&c.Port), "wireguard-port", "UDP port `number` that this node listens on")
		f.Var((*prefixes)(&c.PodRanges), "wireguard-pod-ranges", "comma-separated `prefixes` covering all Pod CIDRs "+
			"and nothing else; traffic for unknown nodes is dropped, with VXLAN too; required by -backend=wireguard")
		f.DurationVar(&c.Keepalive, "wireguard-keepalive", 0, "`duration` between keepalives, in whole seconds; 0s: "+
			"25s behind NAT or with -also-receive=wireguard, otherwise none")
		f.StringVar(&c.Userspace, "wireguard-userspace", "",
			"`path` of wireguard-go, for a kernel without WireGuard (default: the kernel's device)")
	}}
}

// uses reports whether the node receives with a backend.
func (t *tunnel) uses(backend string) bool { return t.backend == backend || t.alsoReceive == backend }

// configure builds both backends from the flags, gives the agent the one that sends or the pair, and adapts the packet
// filter to them.
func (t *tunnel) configure(a *agent.Config) error {
	if err := t.validateKinds(); err != nil {
		return err
	}

	v := t.plain
	v.Network = a.Network
	v.MTU, v.MinimumMTU = a.MTU, t.minimumMTU
	v.SkipChecksumOffload = !t.checksumOffload
	v.Masqueraded = !a.Filter.SkipMasquerade && !coversHost(a.Filter.KeepSource, a.Conflist.Bridge)

	// Only the sender gets the ranges. VXLAN's routes then go all at once, which the engine holds back until WireGuard
	// has taken over.
	if t.backend == byVXLAN {
		v.PodRanges = t.encrypted.PodRanges
	}

	w := t.encrypted
	w.Network = a.Network
	w.KeyFile = keyFile(w.KeyFile, a.Network)
	if t.uses(byWireGuard) {
		w.MTU, w.MinimumMTU = a.MTU, t.minimumMTU
	} else {
		w.Userspace = "" // a wireguard-go that waits for the rollout is not a former tunnel
	}
	w.ReceiveOnly = t.backend != byWireGuard
	if w.ReceiveOnly {
		w.PodRanges = nil
	}
	t.encrypted.KeyFile = w.KeyFile
	t.both.encrypts = !w.ReceiveOnly

	if err := cmp.Or(validateVXLAN(v), validateWireGuard(w)); err != nil {
		return err
	}

	var err error
	t.both.vxlan, err = vxlan.New(v)
	if err != nil {
		return err
	}
	t.both.wireguard, err = wireguard.New(w)
	if err != nil {
		return err
	}

	a.Backend = t.both.sender()
	a.Filter.Linger = linger
	// Start translating one step before the node sends with WireGuard, so that connections opened then survive the switch.
	a.Filter.TranslateSources = a.Filter.TranslateSources || t.uses(byWireGuard)
	if t.alsoReceive == "" && !t.uninstalling {
		return nil
	}

	// A changeover and an uninstall both need the two backends together.
	device := t.both.vxlan.Describe().Device
	a.Backend = &t.both
	a.Filter.Inside = append(a.Filter.Inside, device, w.Device)
	if !t.uninstalling {
		return t.validatePair(device)
	}
	return nil
}

// coversHost reports whether the prefixes may contain an address of this host outside of the pod network.
func coversHost(prefixes []netip.Prefix, bridge string) bool {
	if len(prefixes) == 0 {
		return false
	}

	ns, err := netif.Current()
	if err != nil {
		return true
	}
	defer ns.Close()

	links, err := ns.Links()
	return err != nil || slices.ContainsFunc(links, func(link netif.Link) bool {
		if link.Name == bridge || strings.HasPrefix(link.Alias, "cnikit") {
			return false
		}
		addresses, _ := ns.On(link).Addresses() // the link may be gone
		return slices.ContainsFunc(addresses, func(p netip.Prefix) bool { return slices.ContainsFunc(prefixes, p.Overlaps) })
	})
}

func (t *tunnel) validateKinds() error {
	refuse := func(flag, value, reason, fix string) error {
		return &cni.FieldError{Key: flag, Value: value, Reason: reason, Fix: fix}
	}

	switch direct := t.flags.Lookup("direct"); {
	case t.backend != byVXLAN && t.backend != byWireGuard:
		return refuse("-backend", t.backend, "is not known", "use vxlan or wireguard")
	case t.alsoReceive != "" && t.alsoReceive != byVXLAN && t.alsoReceive != byWireGuard:
		return refuse("-also-receive", t.alsoReceive, "is not known", "use vxlan or wireguard")
	case t.alsoReceive == t.backend:
		return refuse("-also-receive", t.alsoReceive, "is the same as -backend", "use the other backend, or omit it")
	case t.backend == byWireGuard && direct != nil && direct.Value.String() != "never":
		return refuse("-direct", direct.Value.String(), "would bypass the encryption of -backend=wireguard", "omit it")
	}
	return nil
}

// validatePair rejects a port or device name that the two running backends would share.
func (t *tunnel) validatePair(vxlanDevice string) error {
	switch w := t.encrypted; {
	case w.Port == t.plain.Port:
		return fmt.Errorf("-wireguard-port=%d: is also the -port of VXLAN; -also-receive needs different ports", w.Port)
	case w.Device == vxlanDevice:
		return fmt.Errorf("-wireguard-device=%s: is also the -device of VXLAN; -also-receive needs different names", w.Device)
	}
	return nil
}

// validateVXLAN returns the configuration's first error, under the name of its flag. It also rejects a VNI or port of
// 0, which the backend would silently replace with its default.
func validateVXLAN(c vxlan.Config) error {
	given := map[string]any{"vni": c.VNI, "port": c.Port}
	c.VNI, c.Port = cmp.Or(c.VNI, -1), cmp.Or(c.Port, -1)

	var field *vxlan.FieldError
	if !errors.As(c.Validate(), &field) {
		return nil
	}

	names := map[string]string{"podRanges": "wireguard-pod-ranges"}
	return fmt.Errorf("-%s=%v: %s; %s", cmp.Or(names[field.Key], field.Key),
		cmp.Or(given[field.Key], field.Value), field.Reason, field.Fix)
}

// validateWireGuard is like validateVXLAN.
func validateWireGuard(c wireguard.Config) error {
	given := map[string]any{"port": c.Port}
	c.Port = cmp.Or(c.Port, -1)

	var field *wireguard.FieldError
	if !errors.As(c.Validate(), &field) {
		return nil
	}

	if field.Key == "podRanges" && len(c.PodRanges) == 0 {
		field.Fix = "set it, or the Helm value podRanges, to all pod ranges of the cluster, such as 10.244.0.0/16"
	}

	names := map[string]string{
		"mtu": "mtu", "network": "network", "keyFile": "wireguard-key-file", "podRanges": "wireguard-pod-ranges",
	}
	return fmt.Errorf("-%s=%v: %s; %s", cmp.Or(names[field.Key], "wireguard-"+field.Key),
		cmp.Or(given[field.Key], field.Value), field.Reason, field.Fix)
}

// start returns the tunnel's hooks. They report its state, and remove what is left of a backend that is no longer
// used.
func (t *tunnel) start(n *agent.Node) (h agent.Hooks, _ error) {
	var former formerBackend // stays zero, without a target, while the node uses both backends
	switch w := t.both.wireguard; {
	case !t.uses(byWireGuard):
		former = formerBackend{backend: w, present: w.Present}
		h = former.hooks(n, false /* replaced */)
	case !t.uses(byVXLAN):
		present := func(ctx context.Context) (bool, error) { return hasVXLAN(ctx, n.Config().Network) }
		replaced, _ := w.Present(context.Background()) // Start lacks a context; after an error the removal waits
		former = formerBackend{backend: t.both.vxlan, present: present}
		h = former.hooks(n, replaced)
	}

	if t.backend == byWireGuard {
		h.Run = func(ctx context.Context) error { return t.awaitHandshake(ctx, n) }
	}
	if t.uses(byWireGuard) { // the details have the key, and the agent then notices if its directory is replaced
		h.Files = map[string]func(){t.encrypted.KeyFile: n.Refresh}
	}
	h.Findings = func() reconcile.Findings { return append(former.findings(n.Engine()), t.missingRanges(n.Self())...) }
	h.Details = t.details
	h.PrivatePages = map[string]http.Handler{"GET " + keyFilePage: http.HandlerFunc(t.serveKeyFile)}
	h.Tables = func() []agent.Table { return t.tables(n.Config().Node) }
	h.Metrics = []agent.Metric{{
		Name: "cnikit_agent_tunnel_info", Help: "Always 1; the labels show the values of -backend and -also-receive.",
		Labels: []string{"backend", "also_receive"},
		Read:   func(add func(float64, ...string)) { add(1, t.backend, t.alsoReceive) },
	}}
	return h, nil
}

// number is an integer flag that is decimal unless it starts with 0x. Package flag would read 0100 as 64.
type number int

var _ flag.Value = (*number)(nil)

// Set implements [flag.Value].
func (n *number) Set(s string) error {
	v, err := strconv.Atoi(s)
	if err != nil && strings.HasPrefix(strings.ToLower(s), "0x") {
		var hex int64
		hex, err = strconv.ParseInt(s, 0, strconv.IntSize)
		v = int(hex)
	}
	if err != nil {
		return errors.New("it is not a whole number")
	}

	*n = number(v)
	return nil
}

// String implements [flag.Value].
func (n *number) String() string { return strconv.Itoa(int(*n)) }

// prefixes is a flag with comma-separated prefixes. Repeating the flag appends to them.
type prefixes []netip.Prefix

var _ flag.Value = (*prefixes)(nil)

// Set implements [flag.Value].
func (p *prefixes) Set(list string) error {
	for part := range strings.SplitSeq(list, ",") {
		prefix, err := netip.ParsePrefix(strings.TrimSpace(part))
		if err != nil {
			return fmt.Errorf("%q is not a prefix; write an address and a length, such as 10.244.0.0/16", part)
		}
		*p = append(*p, prefix)
	}
	return nil
}

// String implements [flag.Value].
func (p *prefixes) String() string {
	return strings.ReplaceAll(strings.Trim(fmt.Sprint([]netip.Prefix(*p)), "[]"), " ", ",")
}
