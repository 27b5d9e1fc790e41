package main

import (
	"bytes"
	"context"
	"errors"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/ipam"
)

func checkFaults() map[string]fault {
	return map[string]fault{
		"check-fails":  checkChecked("chained", func(cni.Invocation) bool { return false }, "not checked"),
		"check-prints": printing(cni.CommandCheck, "OK\n"),
		"check-needs-ipam": checkChecked("bridge", func(inv cni.Invocation) bool {
			return parse(inv.Config)["ipam"] != nil
		}, "ipam.type is missing"),
		"check-compares-mac": checkChecked("bridge", func(inv cni.Invocation) bool {
			link, _ := containerLink(inv)
			own, _ := previous(inv).Interface(inv.IfName, inv.NetNS)
			return link == nil || link.Attrs().HardwareAddr.String() == own.MAC
		}, "the MAC address differs"),
		"check-remembers-mac":    {on: "bridge", handle: rememberMAC},
		"check-misses-own-route": {on: "chained", handle: addRoute},
		"check-misses-interface": checkSatisfied(func(inv cni.Invocation) bool {
			link, _ := containerLink(inv)
			return link == nil
		}),
		"check-misses-state": checkSatisfied(func(inv cni.Invocation) bool {
			link, _ := containerLink(inv)
			return link != nil && link.Attrs().Flags&net.FlagUp == 0
		}),
		"check-misses-address": checkSatisfied(func(inv cni.Invocation) bool {
			link, addrs := containerLink(inv)
			return link != nil && link.Attrs().Flags&net.FlagUp != 0 && len(addrs) == 0
		}),
		"check-misses-route": around("bridge", cni.CommandCheck, func(inv cni.Invocation, next serve) ([]byte, error) {
			result := previous(inv)
			result.Routes = nil
			return next(with(inv, "prevResult", result))
		}),
		"check-expects-current-state": checkSatisfied(func(inv cni.Invocation) bool {
			result := previous(inv)
			_, addrs := containerLink(inv)
			return len(addrs) == 1 && len(result.IPs) == 1 && result.IPs[0].Address.String() != addrs[0].IPNet.String()
		}),
		"check-misses-rules": {on: "chained", handle: masqueradeEach},
		"check-misses-reservation": around("ipam", cni.CommandCheck, func(inv cni.Invocation, next serve) ([]byte, error) {
			_, _ = next(inv)
			return nil, nil
		}),
	}
}

// rememberMAC makes CHECK expect the MAC address that the interface had at ADD.
func rememberMAC(ctx context.Context, inv cni.Invocation, next cni.Handler) ([]byte, error) {
	out, err := next.Handle(ctx, inv)
	if link, _ := containerLink(inv); err == nil && link != nil {
		mac := []byte(link.Attrs().HardwareAddr)
		switch inv.Command {
		case cni.CommandAdd:
			err = os.WriteFile(markerPath(inv, "mac"), mac, 0o600)
		case cni.CommandCheck:
			if had, _ := os.ReadFile(markerPath(inv, "mac")); !bytes.Equal(had, mac) {
				err = cni.Errorf(100, "the MAC address has changed since ADD")
			}
		}
	}
	return out, err
}

// addRoute adds a route in the container that CHECK does not verify.
func addRoute(ctx context.Context, inv cni.Invocation, next cni.Handler) ([]byte, error) {
	out, err := next.Handle(ctx, inv)
	_, dst, _ := net.ParseCIDR("172.31.0.0/24")
	route := func(link netlink.Link) *netlink.Route {
		return &netlink.Route{LinkIndex: link.Attrs().Index, Dst: dst, Scope: 253} // RT_SCOPE_LINK
	}

	switch {
	case err != nil:
	case inv.Command == cni.CommandAdd:
		result := parse(out)
		var routes []any
		decode(result["routes"], &routes)
		result.set("routes", append(routes, map[string]any{"dst": dst.String()}))
		return marshal(result), onInterface(inv, func(c *nl.Conn, link netlink.Link) error {
			return c.ReplaceRoute(route(link))
		})
	case inv.Command == cni.CommandDel && previous(inv) != nil:
		_ = onInterface(inv, func(c *nl.Conn, link netlink.Link) error { return c.DelRoute(route(link)) })
	}
	return out, err
}

// masqueradeEach adds a rule for each attachment that CHECK does not verify.
func masqueradeEach(ctx context.Context, inv cni.Invocation, next cni.Handler) ([]byte, error) {
	before := records(dataDir(inv))
	out, err := next.Handle(ctx, inv)
	if err != nil {
		return out, err
	}

	after := records(dataDir(inv))
	for _, path := range after {
		if !slices.Contains(before, path) {
			err = masquerade(tableOf(path))
		}
	}
	for _, path := range before {
		if !slices.Contains(after, path) {
			_ = unmasquerade(tableOf(path))
		}
	}

	if err != nil {
		return nil, cni.AsError(err)
	}
	return out, nil
}

// tableOf returns the name of the nftables table for an attachment's file.
func tableOf(path string) string {
	id, ifName, _ := strings.Cut(filepath.Base(path), "@")
	return id[:min(len(id), 12)] + ifName
}

// checkChecked is a CHECK that fails unless a condition holds.
func checkChecked(on string, when func(cni.Invocation) bool, complaint string) fault {
	return around(on, cni.CommandCheck, func(inv cni.Invocation, next serve) ([]byte, error) {
		out, err := next(inv)
		if err == nil && !when(inv) {
			err = cni.Errorf(100, "%s", complaint)
		}
		return out, err
	})
}

// checkSatisfied is a CHECK of the bridge that always succeeds if a condition holds.
func checkSatisfied(when func(cni.Invocation) bool) fault {
	return skipping("bridge", cni.CommandCheck, when)
}

// inet is AF_INET.
const inet = 2

// containerLink returns the interface in the container with its IPv4 addresses, nil if it does
// not exist.
func containerLink(inv cni.Invocation) (link netlink.Link, addrs []netlink.Addr) {
	_ = container(inv, func(c *nl.Conn) (err error) {
		if link, err = c.Link(inv.IfName); err != nil {
			return err
		}
		addrs, err = c.Addrs(link, inet)
		return err
	})
	return link, addrs
}

// container calls fn with a connection to the container.
func container(inv cni.Invocation, fn func(*nl.Conn) error) error {
	ns, err := netns.Open(inv.NetNS)
	if err != nil {
		return err
	}
	defer func() { _ = ns.Close() }()
	return ns.Do(func() error { return node(fn) })
}

func statusFaults() map[string]fault {
	return map[string]fault{
		"status-fails": around("chained", cni.CommandStatus, func(cni.Invocation, serve) ([]byte, error) {
			return nil, cni.Errorf(cni.CodeNotAvailable, "never ready")
		}),
		"status-prints": after(cni.CommandStatus, func(c *call) { c.stdout = []byte("{}\n") }),
		"status-needs-path": before(cni.CommandStatus, func(c *call) bool {
			return c.env["CNI_PATH"] != ""
		}, "CNI_PATH is missing"),
		"status-misses-delegate":      replaceNotFound(cni.CommandStatus, nil),
		"status-remembers-exhaustion": {on: "ipam", handle: rememberExhaustion},
		"status-with-code-100": around("ipam", cni.CommandStatus, func(inv cni.Invocation, next serve) ([]byte, error) {
			_, err := next(inv)
			if err != nil {
				err = cni.Errorf(100, "%s", err.Error())
			}
			return nil, err
		}),
		"status-is-believed": {on: "ipam", handle: believeStatus},
	}
}

// rememberExhaustion makes STATUS fail forever after the addresses were exhausted once.
func rememberExhaustion(ctx context.Context, inv cni.Invocation, next cni.Handler) ([]byte, error) {
	mark := filepath.Join(dataDir(inv), "full")
	if inv.Command == cni.CommandStatus && exists(mark) {
		return nil, cni.Errorf(cni.CodeNotAvailable, "there was no address")
	}

	out, err := next.Handle(ctx, inv)
	if inv.Command == cni.CommandStatus && errors.Is(err, ipam.ErrExhausted) {
		if err := os.WriteFile(mark, nil, 0o600); err != nil {
			return nil, cni.AsError(err)
		}
	}
	return out, err
}

// believeStatus refuses every ADD after a failed STATUS.
func believeStatus(ctx context.Context, inv cni.Invocation, next cni.Handler) ([]byte, error) {
	mark := filepath.Join(dataDir(inv), "not-ready")
	if inv.Command == cni.CommandAdd && exists(mark) {
		return nil, cni.Errorf(cni.CodeNotAvailable, "STATUS failed before")
	}

	out, err := next.Handle(ctx, inv)
	if inv.Command == cni.CommandStatus && err != nil {
		if err := os.WriteFile(mark, nil, 0o600); err != nil {
			return nil, cni.AsError(err)
		}
	}
	return out, err
}

func gcFaults() map[string]fault {
	return map[string]fault{
		"gc-fails-without-state": refusing("chained", cni.CommandGC, func(inv cni.Invocation) bool {
			return len(records(dataDir(inv))) == 0
		}, "no state"),
		"gc-prints": printing(cni.CommandGC, "{}\n"),
		"gc-spares-the-first-only": around("chained", cni.CommandGC, func(inv cni.Invocation, next serve) ([]byte, error) {
			valid := append(attachments(inv, "cni.dev/valid-attachments"), attachments(inv, "cni.dev/attachments")...)
			return next(withAttachments(inv, valid[:min(len(valid), 1)]))
		}),
		"gc-reads-one-key": around("chained", cni.CommandGC, func(inv cni.Invocation, next serve) ([]byte, error) {
			return next(withAttachments(inv, attachments(inv, "cni.dev/valid-attachments")))
		}),
		"gc-of-all-networks": around("chained", cni.CommandGC, func(inv cni.Invocation, next serve) ([]byte, error) {
			for _, path := range records(dataDir(inv)) {
				if !strings.HasSuffix(path, "@"+parse(inv.Config).text("name")) {
					_ = remove(path)
				}
			}
			return next(inv)
		}),
		"gc-does-nothing": skipping("chained", cni.CommandGC, always),
		"gc-takes-empty-for-missing": skipping("ipam", cni.CommandGC, func(inv cni.Invocation) bool {
			return len(attachments(inv, "cni.dev/valid-attachments")) == 0
		}),
	}
}

func attachments(inv cni.Invocation, key string) (list []map[string]any) {
	decode(parse(inv.Config)[key], &list)
	return list
}

// withAttachments returns the request with another list, under both of its keys.
func withAttachments(inv cni.Invocation, list []map[string]any) cni.Invocation {
	if list == nil {
		list = []map[string]any{}
	}
	return with(with(inv, "cni.dev/valid-attachments", list), "cni.dev/attachments", list)
}
