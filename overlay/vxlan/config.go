package vxlan

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/overlay/internal/tunnels"
)

// minRouteProtocol follows the protocols of the kernel and the administrator.
const minRouteProtocol = 5

// Config configures a [Backend]. The zero value is a working default.
type Config struct {
	VNI    int    // VXLAN network identifier, also for peers that do not advertise one; default 5000
	Port   int    // UDP port of the tunnel, also for peers that do not advertise one; default 4789
	Device string // name of the device, which may exist already; default "cnikit." and the VNI

	// MTU is the MTU of the device in bytes, at least 1280. By default it follows the paths to the
	// peers: the least MTU of a route and of its links, less [Backend.Overhead]. A value that
	// is too large for the link with the node's address is refused; a finding reports
	// a value that is too large for a path.
	MTU int

	// MinimumMTU limits [Backend.MTU] to the smallest MTU that a peer advertises, so that
	// new pods do not depend on path MTU discovery.
	MinimumMTU bool

	// PodRanges are the prefixes from which all nodes get their Pod CIDRs. Each gets a
	// blackhole route, so that packets for a node that the topology lacks don't take the
	// default route. They are optional, and must not contain anything else.
	PodRanges []netip.Prefix

	// Linger is the time for which the node still receives on an earlier port or VNI after
	// the last node has stopped advertising it; default 30 s.
	Linger time.Duration

	// RouteProtocol marks the backend's routes (5 to 255, see /etc/iproute2/rt_protos);
	// default 155, which is not registered. When this backend replaces one from overlay/routed,
	// keep that protocol, so that the old routes are removed.
	RouteProtocol int

	// Network is the network's name in the device's alias. A device with this alias
	// but another name is a leftover of an earlier configuration and is
	// removed. Default: the name of the device.
	Network string

	// NetNS is the path of the network namespace of the backend; default: the namespace of
	// the thread that first uses the backend, usually the namespace of the process.
	NetNS string

	// Masqueraded means that pod traffic to other nodes is SNATed to a node IP, as with
	// package overlay/filter, so that a strict reverse path filter doesn't drop it.
	Masqueraded bool

	// SkipForwarding prevents the backend from setting the sysctls for forwarding; the
	// caller must set them. IPv6 forwarding removes the host's routes from router
	// advertisements, unless accept_ra of their links is 2. The backend sets accept_ra
	// first, and does not enable IPv6 forwarding if it cannot.
	SkipForwarding bool

	// SkipChecksumOffload keeps the device's checksum offload off, for NICs and NAT that corrupt the
	// checksums of tunneled packets. Without it the backend leaves that setting alone.
	SkipChecksumOffload bool
}

func (c Config) withDefaults() Config {
	c.VNI = cmp.Or(c.VNI, 5000)
	c.Port = cmp.Or(c.Port, 4789)
	c.Device = cmp.Or(c.Device, defaultDevice(c.VNI))
	c.RouteProtocol = cmp.Or(c.RouteProtocol, 155)
	c.Network = cmp.Or(c.Network, c.Device)
	c.Linger = cmp.Or(c.Linger, tunnels.Linger)
	c.PodRanges = slices.Clone(c.PodRanges)
	return c
}

// These are the starts of a default device name, and of any device's alias.
const devicePrefix, aliasPrefix = "cnikit.", "cnikit vxlan "

func defaultDevice(vni int) string { return devicePrefix + strconv.Itoa(vni) }

// defaultDeviceIn returns the network in an alias, and whether it is the default one of some VNI.
func defaultDeviceIn(alias string) (string, bool) {
	vni, err := strconv.Atoi(strings.TrimPrefix(alias, aliasPrefix+devicePrefix))
	return defaultDevice(vni), err == nil && alias == aliasPrefix+defaultDevice(vni)
}

func (c Config) tunnel() tunnels.ID { return tunnels.ID{Port: c.Port, VNI: c.VNI} }

// alias returns the link alias that identifies the backend's devices.
func (c Config) alias() string { return aliasPrefix + c.Network }

// Validate checks the configuration without the kernel. It joins all errors, each a
// [*FieldError].
func (c Config) Validate() error {
	c = c.withDefaults()
	var errs []error
	refuse := func(bad bool, key string, value any, reason, fix string) {
		if bad {
			errs = append(errs, &FieldError{Key: key, Value: value, Reason: reason, Fix: fix})
		}
	}

	refuse(c.VNI < 1 || c.VNI > 1<<24-1, "vni", c.VNI, "not a VXLAN network identifier", "use 1 to 16777215")
	refuse(c.Port < 1 || c.Port > 65535, "port", c.Port, "not a UDP port", "use 1 to 65535; 4789 is the registered one")
	overhead := hostnet.VXLANOverhead(netip.IPv4Unspecified())
	refuse(c.MTU != 0 && (c.MTU < hostnet.MinIPv6MTU || c.MTU > 65535-overhead), "mtu", c.MTU,
		"not an MTU that IPv6 and VXLAN can use",
		fmt.Sprintf("use %d to %d, or 0 for the underlay's MTU minus %d", hostnet.MinIPv6MTU, 65535-overhead, overhead))
	refuse(c.RouteProtocol < minRouteProtocol || c.RouteProtocol > 255, "routeProtocol", c.RouteProtocol,
		"not a usable route protocol number", "use 5 to 255; the kernel and the administrator use the lower ones")
	for _, p := range c.PodRanges {
		refuse(hostnet.CheckPrefix(p) != nil || p.Bits() == 0, "podRanges", p, "not a valid pod range",
			"write a network address and a length, such as 10.244.0.0/16")
	}
	refuse(c.Linger < 0, "linger", c.Linger, "negative",
		"use a duration long enough for all nodes to learn of a change, or 0 for the default")
	if reason := names.NewInterface(c.Device); reason != "" {
		refuse(true, "device", fmt.Sprintf("%q", c.Device), reason,
			"use up to 15 letters, digits, dots, dashes and underscores")
	}
	refuse(len(c.alias()) > 255 || strings.ContainsFunc(c.Network, unicode.IsControl),
		"network", fmt.Sprintf("%q", c.Network), "does not fit into the alias of a link", "use up to 200 printable bytes")

	return errors.Join(errs...)
}

// FieldError reports an invalid setting.
type FieldError struct {
	Key    string // the field of [Config] or of the local node, in lower case
	Value  any
	Reason string
	Fix    string // what to do about it
}

func (e *FieldError) Error() string {
	return fmt.Sprintf("%s=%v: %s; %s", e.Key, e.Value, e.Reason, e.Fix)
}

// As lets [errors.As] match a [*cni.FieldError], so that one branch handles the settings of plugins and backends.
func (e *FieldError) As(target any) bool {
	field, ok := target.(**cni.FieldError)
	if ok {
		*field = &cni.FieldError{Key: e.Key, Value: e.Value, Reason: e.Reason, Fix: e.Fix}
	}
	return ok
}

// obstacleError returns an error that is both a [*FieldError] and a finding.
func obstacleError(o hostnet.Obstacle) error {
	return hostnet.Wrap(o.Finding(), &FieldError{Key: o.Key, Value: o.Value, Reason: o.Reason, Fix: o.Fix})
}
