package main

import (
	"context"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"strings"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

func addFaults() map[string]fault {
	return map[string]fault{
		"no-interface":         attached((*nl.Conn).DelLink),
		"no-neighbours":        attached(func(c *nl.Conn, link netlink.Link) error { return c.SetARP(link, false) }),
		"interface-stays-down": attached((*nl.Conn).SetDown),
		"host-interface-taken": afterAdd("bridge", func(cni.Invocation) error {
			deleteOnNode("eth0")
			return nil
		}),
		"existing-interface-replaced": around("bridge", cni.CommandAdd, func(inv cni.Invocation, next serve) ([]byte, error) {
			if link, addrs := containerLink(inv); link != nil && len(addrs) == 0 {
				if err := onInterface(inv, (*nl.Conn).DelLink); err != nil {
					return nil, err
				}
			}
			return next(inv)
		}),
		"second-add-takes-the-first": around("bridge", cni.CommandAdd, func(inv cni.Invocation, next serve) ([]byte, error) {
			if link, addrs := containerLink(inv); link != nil && len(addrs) > 0 {
				if err := onInterface(inv, (*nl.Conn).DelLink); err != nil {
					return nil, err
				}
				return nil, cni.Errorf(100, "%s was there already", inv.IfName)
			}
			return next(inv)
		}),
		"no-add-after-del": {on: "chained", handle: addOnce},
		"one-interface-only": refusing("bridge", cni.CommandAdd, func(inv cni.Invocation) bool {
			return inv.IfName == "eth1"
		}, "a container has one interface"),
		"id-of-hex-digits": refusing("chained", cni.CommandAdd, func(inv cni.Invocation) bool {
			return len(inv.ContainerID) != 64
		}, "the container ID is too short"),
		"failed-add-leaves-link":  {on: "bridge", handle: leaveLink},
		"failed-add-confuses-del": {on: "bridge", handle: rememberFailure},
	}
}

// attached is a bridge that changes the container's interface at the end of ADD.
func attached(change func(*nl.Conn, netlink.Link) error) fault {
	return afterAdd("bridge", func(inv cni.Invocation) error { return onInterface(inv, change) })
}

// afterAdd makes a change at the end of a successful ADD.
func afterAdd(on string, change func(cni.Invocation) error) fault {
	return around(on, cni.CommandAdd, func(inv cni.Invocation, next serve) ([]byte, error) {
		out, err := next(inv)
		if err != nil {
			return out, err
		}
		return out, change(inv)
	})
}

// deleteOnNode deletes an interface of the node, if it exists.
func deleteOnNode(name string) {
	_ = node(func(c *nl.Conn) error { return c.DelLink(veth(name, "")) })
}

// veth describes a veth pair. With an empty peer, it refers to any existing link by name.
func veth(name, peer string) *netlink.Veth {
	attrs := netlink.NewLinkAttrs()
	attrs.Name = name
	return &netlink.Veth{LinkAttrs: attrs, PeerName: peer}
}

// onInterface changes the container's interface, if it exists.
func onInterface(inv cni.Invocation, change func(*nl.Conn, netlink.Link) error) error {
	err := container(inv, func(c *nl.Conn) error {
		link, err := c.Link(inv.IfName)
		if err != nil {
			return err
		}
		return change(c, link)
	})
	if err != nil {
		return cni.AsError(err)
	}
	return nil
}

// markerPath returns the path of a marker file next to CNI_NETNS. That is outside the plugin's
// state directories, so the cases do not see it as a leftover.
func markerPath(inv cni.Invocation, what string) string {
	return filepath.Join(filepath.Dir(inv.NetNS), inv.ContainerID+"-"+what)
}

func writeMarker(inv cni.Invocation, what string) error {
	if inv.NetNS == "" {
		return nil
	}
	if err := os.WriteFile(markerPath(inv, what), nil, 0o600); err != nil {
		return cni.AsError(err)
	}
	return nil
}

func addOnce(ctx context.Context, inv cni.Invocation, next cni.Handler) ([]byte, error) {
	const deleted = "deleted"
	switch {
	case inv.Command == cni.CommandAdd && exists(markerPath(inv, deleted)):
		return nil, cni.Errorf(100, "%s was deleted", inv.ContainerID)
	case inv.Command == cni.CommandDel:
		if err := writeMarker(inv, deleted); err != nil {
			return nil, err
		}
	}
	return next.Handle(ctx, inv)
}

// failedLate reports whether ADD failed because of the routes that its delegate returned.
func failedLate(err error) bool {
	var field *cni.FieldError
	return errors.As(err, &field) && field.Key == "ipam.routes"
}

func leaveLink(ctx context.Context, inv cni.Invocation, next cni.Handler) ([]byte, error) {
	out, err := next.Handle(ctx, inv)
	switch {
	case inv.Command == cni.CommandAdd && failedLate(err):
		_ = node(func(c *nl.Conn) error { return c.AddLink(vethPairOf(inv)) })
	case inv.Command == cni.CommandDel:
		_ = node(func(c *nl.Conn) error { return c.DelLink(vethPairOf(inv)) })
	}
	return out, err
}

// vethPairOf describes a veth pair on the node, named after the container.
func vethPairOf(inv cni.Invocation) *netlink.Veth {
	return veth("l"+inv.ContainerID[:10], "r"+inv.ContainerID[:10])
}

// node calls fn with a connection to the namespace of the thread, usually the node.
func node(fn func(*nl.Conn) error) error {
	conn, err := nl.Open()
	if err != nil {
		return err
	}
	defer conn.Close()
	return fn(conn)
}

func rememberFailure(ctx context.Context, inv cni.Invocation, next cni.Handler) ([]byte, error) {
	const failed = "failed"
	out, err := next.Handle(ctx, inv)
	switch {
	case inv.Command == cni.CommandAdd && failedLate(err):
		_ = writeMarker(inv, failed)
	case inv.Command == cni.CommandDel && exists(markerPath(inv, failed)):
		return nil, cni.Errorf(100, "its ADD failed")
	}
	return out, err
}

func chainingFaults() map[string]fault {
	return map[string]fault{
		"dns-of-others-dropped": result("chained", func(_ *call, result object) { delete(result, "dns") }),
		"second-ip-dropped": result("chained", func(_ *call, result object) {
			var ips []json.RawMessage
			if json.Unmarshal(result["ips"], &ips) == nil && len(ips) > 1 {
				result["ips"], _ = json.Marshal(ips[:1])
			}
		}),
		"result-of-its-own": around("bridge", cni.CommandAdd, func(inv cni.Invocation, next serve) ([]byte, error) {
			return next(with(inv, "prevResult", nil))
		}),
		"interface-used-once": around("chained", cni.CommandAdd, func(inv cni.Invocation, next serve) ([]byte, error) {
			if link, _ := containerLink(inv); link != nil && link.Attrs().Alias != "" {
				return nil, cni.Errorf(100, "%s was used already", inv.IfName)
			}
			_ = onInterface(inv, func(c *nl.Conn, link netlink.Link) error { return c.SetAlias(link, "used") })
			return next(inv)
		}),
		"routes-removed": around("chained", cni.CommandAdd, func(inv cni.Invocation, next serve) ([]byte, error) {
			out, err := next(inv)
			if err != nil {
				return out, err
			}

			result := parse(out)
			delete(result, "routes")
			return marshal(result), onInterface(inv, func(c *nl.Conn, _ netlink.Link) error {
				routes, err := c.Routes(&netlink.Route{}, 0, inet)
				for _, route := range routes {
					if route.Gw != nil {
						err = errors.Join(err, c.DelRoute(&route))
					}
				}
				return err
			})
		}),
		"mtu-not-restored": afterAdd("chained", func(inv cni.Invocation) error {
			return onInterface(inv, func(c *nl.Conn, link netlink.Link) error { return c.SetMTU(link, 1400) })
		}),
		"check-compares-the-dns": checkChecked("chained", func(inv cni.Invocation) bool {
			dns := previous(inv).DNS
			return len(dns.Nameservers) == 1 && dns.Nameservers[0] == "198.51.100.53"
		}, "dns was changed"),
	}
}

func delFaults() map[string]fault {
	return map[string]fault{
		"del-prints": printing(cni.CommandDel, "{}\n"),
		"del-in-namespace-leaves-file": delServed(func(inv cni.Invocation) bool {
			return inv.NetNS == "" || !exists(inv.NetNS)
		}),
		"del-without-namespace-leaves-file": delServed(func(inv cni.Invocation) bool { return inv.NetNS != "" }),
		"second-del-fails": delChecked(func(inv cni.Invocation) bool {
			return previous(inv) == nil || exists(recordOf(inv))
		}, "unknown attachment"),
		"unknown-del-fails": delChecked(func(inv cni.Invocation) bool {
			return previous(inv) != nil || exists(recordOf(inv))
		}, "unknown attachment"),
		"del-takes-all-of-the-container": around("chained", cni.CommandDel,
			func(inv cni.Invocation, next serve) ([]byte, error) {
				for _, path := range records(dataDir(inv)) {
					if strings.HasPrefix(filepath.Base(path), inv.ContainerID) {
						_ = remove(path)
					}
				}
				return next(inv)
			}),
		"del-needs-namespace": delChecked(func(inv cni.Invocation) bool { return inv.NetNS != "" }, "CNI_NETNS is missing"),
		"del-needs-previous-result": delChecked(func(inv cni.Invocation) bool {
			return previous(inv) != nil || !exists(recordOf(inv))
		}, "prevResult is missing"),
		"del-needs-path": before(cni.CommandDel, func(c *call) bool {
			return c.env["CNI_PATH"] != ""
		}, "CNI_PATH is missing"),
		"masquerade-left": {on: "bridge", handle: leaveMasquerade},
	}
}

// delServed is a DEL of the chained plugin that has an effect only if a condition holds.
func delServed(when func(cni.Invocation) bool) fault {
	return skipping("chained", cni.CommandDel, func(inv cni.Invocation) bool { return !when(inv) })
}

// skipping is a command that succeeds without doing anything if a condition holds.
func skipping(on string, command cni.Command, when func(cni.Invocation) bool) fault {
	return around(on, command, func(inv cni.Invocation, next serve) ([]byte, error) {
		if when(inv) {
			return nil, nil
		}
		return next(inv)
	})
}

func always(cni.Invocation) bool { return true }

// delChecked is a DEL of the chained plugin that fails unless a condition holds.
func delChecked(when func(cni.Invocation) bool, complaint string) fault {
	return refusing("chained", cni.CommandDel, func(inv cni.Invocation) bool { return !when(inv) }, complaint)
}

// refusing is a command that fails at once if a condition holds.
func refusing(on string, command cni.Command, when func(cni.Invocation) bool, complaint string) fault {
	return around(on, command, func(inv cni.Invocation, next serve) ([]byte, error) {
		if when(inv) {
			return nil, cni.Errorf(100, "%s", complaint)
		}
		return next(inv)
	})
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

func recordOf(inv cni.Invocation) string {
	return record(dataDir(inv), parse(inv.Config).text("name"), inv.ContainerID, inv.IfName)
}

// leaveMasquerade adds a masquerade rule with ipMasq, and removes it only while the
// namespace exists.
func leaveMasquerade(ctx context.Context, inv cni.Invocation, next cni.Handler) ([]byte, error) {
	masquerades := string(parse(inv.Config)["ipMasq"]) == "true"
	inv = with(inv, "ipMasq", nil)
	out, err := next.Handle(ctx, inv)
	if err != nil || !masquerades {
		return out, err
	}

	table := tableOf(recordOf(inv))
	switch {
	case inv.Command == cni.CommandAdd:
		return out, masquerade(table)
	case inv.Command == cni.CommandDel && exists(inv.NetNS):
		return out, unmasquerade(table)
	}
	return out, nil
}
