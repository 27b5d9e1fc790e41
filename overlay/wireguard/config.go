package wireguard

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// These are the defaults of [Config].
const (
	DefaultDevice  = "cnikit.wg"
	DefaultPort    = 51820
	DefaultKeyFile = "/var/lib/cnikit/wireguard.key"
)

const (
	// overhead4 has the bytes of the outer IPv4 (20) and UDP (8) headers, and of WireGuard's header (16) and tag (16).
	overhead4 = 60
	overhead6 = overhead4 + 20

	// natKeepalive is shorter than the 30 s for which Linux tracks a UDP flow without an answer.
	natKeepalive = 25 * time.Second
)

func overheadOver(underlay netip.Addr) int {
	if underlay.Is6() {
		return overhead6
	}
	return overhead4
}

// Config configures a [Backend]. It needs PodRanges or ReceiveOnly; the other fields have working defaults.
type Config struct {
	Device  string // name of the device; default [DefaultDevice]
	Port    int    // UDP port on which this node receives; default [DefaultPort]; nodes may have different ports
	KeyFile string // absolute path of the private key, which is made if it is missing; default [DefaultKeyFile]

	// MTU is the MTU of the device in bytes. By default it follows the link with the node's address, less
	// [Backend.Overhead]. A value that is too large for that link is refused.
	MTU int
	// MinimumMTU limits the MTU of pods to the smallest MTU that a peer advertises, so that new pods do not depend on
	// path MTU discovery.
	MinimumMTU bool

	// PodRanges are the prefixes from which all nodes get their Pod CIDRs. They must not contain anything else,
	// because the backend drops packets for the addresses in them that belong to no node of the topology. These would
	// otherwise follow the host's other routes, unencrypted. Only a backend with ReceiveOnly needs none.
	PodRanges []netip.Prefix

	// Keepalive is the time between two packets to an idle peer, in whole seconds. The default is 25 s behind NAT and
	// with ReceiveOnly, and otherwise none.
	Keepalive time.Duration

	// ReceiveOnly is for migrating from or to another backend, which runs beside this one and sends the pod traffic.
	// The node accepts packets from its peers, but has no routes, blackholes or guard, and removes those of an
	// earlier run. It does not encrypt its own packets. Such a backend also serves for [Backend.Cleanup].
	ReceiveOnly bool

	// Userspace is the path of wireguard-go, for tests and for kernels without WireGuard; empty: the kernel's device.
	// The backend runs it with the name of the device unless that exists. The program outlasts the backend, and ends
	// with its device. It needs /dev/net/tun, and its socket in /var/run/wireguard has the name of the device.
	Userspace string

	// RouteProtocol marks the backend's routes (see /etc/iproute2/rt_protos); default 156, which is not registered.
	RouteProtocol int
	// Network is the name of the network in the alias of the device and in the name of the table; default "cnikit".
	// A device with this alias and another name is a leftover, and is removed.
	Network string
	// NetNS is the path of the network namespace of the backend; default: the namespace of the thread that first uses
	// the backend, usually the namespace of the process.
	NetNS string
	// SkipForwarding prevents the backend from setting the sysctls for forwarding; the caller must set them.
	SkipForwarding bool
}

func (c Config) withDefaults() Config {
	c.Device = cmp.Or(c.Device, DefaultDevice)
	c.Port = cmp.Or(c.Port, DefaultPort)
	c.KeyFile = cmp.Or(c.KeyFile, DefaultKeyFile)
	c.Network = cmp.Or(c.Network, "cnikit")
	c.RouteProtocol = cmp.Or(c.RouteProtocol, 156)
	c.PodRanges = slices.Clone(c.PodRanges)
	return c
}

// alias returns the link alias that identifies the backend's device.
func (c Config) alias() string { return "cnikit wireguard " + c.Network }

// table returns the name of the guard's table.
func (c Config) table() string { return "cnikit_wireguard_" + c.Network }

// kind returns the kind of the device.
func (c Config) kind() string {
	if c.Userspace != "" {
		return "tuntap"
	}
	return "wireguard"
}

// Validate checks the configuration without the kernel. It joins all errors, each a [*FieldError].
func (c Config) Validate() error {
	c = c.withDefaults()
	var errs []error
	refuse := func(bad bool, key string, value any, reason, fix string) {
		if bad {
			errs = append(errs, &FieldError{Key: key, Value: value, Reason: reason, Fix: fix})
		}
	}

	reason := names.NewInterface(c.Device)
	if reason == "" && strings.HasPrefix(c.Device, "-") {
		reason = "begins with a dash"
	}
	refuse(reason != "", "device", fmt.Sprintf("%q", c.Device), reason,
		"use up to 15 letters, digits, dots, dashes and underscores")
	refuse(c.Port < 1 || c.Port > 65535, "port", c.Port, "not a UDP port", "use 1 to 65535")
	absolute := filepath.IsAbs(c.KeyFile) || path.IsAbs(c.KeyFile)
	refuse(!absolute || strings.HasSuffix(c.KeyFile, "/"),
		"keyFile", fmt.Sprintf("%q", c.KeyFile), "not the absolute path of a file", "write it like "+DefaultKeyFile)
	refuse(c.MTU != 0 && (c.MTU < hostnet.MinIPv6MTU || c.MTU > 65535-overhead6), "mtu", c.MTU,
		"not an MTU that IPv6 and WireGuard can use",
		fmt.Sprintf("use %d to %d, or 0 to follow the underlay", hostnet.MinIPv6MTU, 65535-overhead6))
	refuse(len(c.PodRanges) == 0 && !c.ReceiveOnly, "podRanges", `""`,
		"is empty, so packets for the pods of an unknown or deleted node would leave unencrypted",
		"list the ranges from which nodes get their Pod CIDRs, such as 10.244.0.0/16")
	for _, p := range c.PodRanges {
		refuse(!isNetwork(p) || p.Bits() == 0, "podRanges", p, "not a valid pod range",
			"write a network address and a length, such as 10.244.0.0/16")
	}
	refuse(c.Keepalive < 0 || c.Keepalive%time.Second != 0 || c.Keepalive > 65535*time.Second, "keepalive", c.Keepalive,
		"not a valid WireGuard keepalive interval", "use 1 to 65535 whole seconds, or 0 for the default")
	refuse(c.RouteProtocol < 5 || c.RouteProtocol > 255, "routeProtocol", c.RouteProtocol,
		"not a usable route protocol number", "use 5 to 255; the kernel and the administrator use the lower ones")
	refuse(len(c.Network) > 200 || strings.ContainsFunc(c.Network, unicode.IsControl), "network",
		fmt.Sprintf("%q", c.Network), "does not fit into the alias of a link", "use up to 200 printable bytes")

	return errors.Join(errs...)
}

// isNetwork reports whether the kernel would return the prefix in the same form.
func isNetwork(p netip.Prefix) bool { return hostnet.CheckPrefix(p) == nil }

// FieldError reports a setting that is invalid, or that does not fit the host.
type FieldError struct {
	Key    string // the field of [Config], with a lower-case initial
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
