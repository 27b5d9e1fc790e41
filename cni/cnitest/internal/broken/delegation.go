package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path"
	"path/filepath"
	"strings"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

func delegationFaults() map[string]fault {
	return map[string]fault{
		"first-directory-only": delegating(func(inv cni.Invocation, plugin string, next serve) ([]byte, error) {
			if !exists(filepath.Join(inv.Path[0], plugin)) {
				return nil, fmt.Errorf("%w: %s is not in %s", cni.ErrPluginNotFound, plugin, inv.Path[0])
			}
			return next(inv)
		}),
		"delegate-without-arguments": delegating(func(inv cni.Invocation, _ string, next serve) ([]byte, error) {
			inv.Args = ""
			return next(inv)
		}),
		"delegate-without-unknown-keys": delegating(func(inv cni.Invocation, _ string, next serve) ([]byte, error) {
			for key := range parse(inv.Config) {
				if strings.Contains(key, "unknown") {
					inv = with(inv, key, nil)
				}
			}
			return next(inv)
		}),
		"another-address": delegating(func(inv cni.Invocation, _ string, next serve) ([]byte, error) {
			out, err := next(inv)
			return []byte(strings.ReplaceAll(string(out), "198.18.0.5/24", "198.18.0.77/24")), err
		}),
		"second-family-dropped": delegating(func(inv cni.Invocation, _ string, next serve) ([]byte, error) {
			out, err := next(inv)
			if r, e := cni.ParseResult(out, ""); err == nil && e == nil && len(r.IPs) > 1 {
				r.IPs = r.IPs[:1]
				return r.Encode(r.CNIVersion)
			}
			return out, err
		}),
		"foreign-delegate-refused": {on: "bridge", process: func(c *call, serve func()) {
			if strings.Contains(string(c.stdin), "cnitest-delegate") {
				c.fail(cni.CodeInvalidConfig, "ipam.type: is not a supported plugin")
				return
			}
			serve()
		}},
		"single-addresses": around("bridge", cni.CommandAdd, func(inv cni.Invocation, next serve) ([]byte, error) {
			out, err := next(inv)
			if err != nil {
				return out, err
			}
			return []byte(strings.ReplaceAll(string(out), "198.18.0.5/24", "198.18.0.5/32")), onInterface(inv, singleAddresses)
		}),
		"standard-error-dropped": delegating(func(inv cni.Invocation, _ string, next serve) ([]byte, error) {
			var err error
			if os.Stderr, err = os.OpenFile(os.DevNull, os.O_WRONLY, 0); err != nil {
				return nil, err
			}
			return next(inv)
		}),
		"type-with-path-mended": {on: "bridge", process: func(c *call, serve func()) {
			var ipam map[string]any
			decode(c.config()["ipam"], &ipam)
			if ipam["type"] != nil {
				ipam["type"] = path.Base(fmt.Sprint(ipam["type"]))
				c.configure("ipam", ipam)
			}
			serve()
		}},
		"del-not-forwarded": notForwarded(cni.CommandDel, func(inv cni.Invocation) bool {
			return previous(inv) != nil && inv.NetNS != "" && exists(inv.NetNS)
		}),
		"del-without-namespace-not-forwarded": notForwarded(cni.CommandDel, withoutNamespace),
		"check-not-forwarded":                 notForwarded(cni.CommandCheck, always),
		"gc-not-forwarded":                    notForwarded(cni.CommandGC, always),
		"status-not-forwarded":                notForwarded(cni.CommandStatus, always),
		"delegate-add-forgiven": ignoreDelegateError(cni.CommandAdd,
			`{"cniVersion": "1.1.0", "ips": [{"address": "198.18.0.9/24"}]}`),
		"delegate-del-forgiven":        ignoreDelegateError(cni.CommandDel, ""),
		"delegate-check-forgiven":      ignoreDelegateError(cni.CommandCheck, ""),
		"delegate-gc-forgiven":         ignoreDelegateError(cni.CommandGC, ""),
		"delegate-status-forgiven":     ignoreDelegateError(cni.CommandStatus, ""),
		"no-del-after-failed-delegate": noDelAfter(func(err error) bool { return err != nil }),
		"no-del-after-delegate":        noDelAfter(func(err error) bool { return err == nil }),
	}
}

// singleAddresses replaces each IPv4 address of an interface with a /32.
func singleAddresses(c *nl.Conn, link netlink.Link) error {
	addrs, err := c.Addrs(link, inet)
	for _, addr := range addrs {
		single := netlink.Addr{IPNet: &net.IPNet{IP: addr.IP, Mask: net.CIDRMask(32, 32)}}
		err = errors.Join(err, c.ReplaceAddr(link, &single), c.DelAddr(link, &addr)) // in this order the routes stay
	}
	return err
}

// delegating wraps the calls of the bridge's delegate.
func delegating(wrap func(inv cni.Invocation, plugin string, next serve) ([]byte, error)) fault {
	return fault{on: "bridge",
		delegate: func(ctx context.Context, plugin string, inv cni.Invocation, next cni.Executor) ([]byte, error) {
			return wrap(inv, plugin, func(inv cni.Invocation) ([]byte, error) { return next.Execute(ctx, plugin, inv) })
		}}
}

func withoutNamespace(inv cni.Invocation) bool { return inv.NetNS == "" }

// notForwarded is a command that is not passed to the delegate if a condition holds.
func notForwarded(command cni.Command, when func(cni.Invocation) bool) fault {
	return delegating(func(inv cni.Invocation, _ string, next serve) ([]byte, error) {
		if inv.Command == command && when(inv) {
			return nil, nil
		}
		return next(inv)
	})
}

// scriptedCode is the code with which the scripted delegate of the kit fails.
const scriptedCode = 123

// ignoreDelegateError hides the scripted delegate's failure of a command, and returns answer instead.
func ignoreDelegateError(command cni.Command, answer string) fault {
	return delegating(func(inv cni.Invocation, _ string, next serve) ([]byte, error) {
		out, err := next(inv)
		if inv.Command == command && err != nil && cni.AsError(err).Code == scriptedCode {
			return []byte(answer), nil
		}
		return out, err
	})
}

// noDelAfter skips the delegate's DEL if, in the same process, its ADD returned an error (or nil)
// that satisfies outcome.
func noDelAfter(outcome func(error) bool) fault {
	holds := false
	return delegating(func(inv cni.Invocation, _ string, next serve) ([]byte, error) {
		if inv.Command == cni.CommandDel && holds {
			return nil, nil
		}

		out, err := next(inv)
		if inv.Command == cni.CommandAdd {
			holds = outcome(err)
		}
		return out, err
	})
}

func ipamFaults() map[string]fault {
	return map[string]fault{
		"address-out-of-range": result("ipam", func(c *call, result object) {
			var a, b, d byte
			_, _ = fmt.Sscanf(c.env["CNI_CONTAINERID"], "%2x%2x%2x", &a, &b, &d)
			eachIn(result, "ips", func(ip map[string]any) { ip["address"] = fmt.Sprintf("10.%d.%d.%d/8", a, b, d) })
		}),
		"second-add-frees-the-first":          {on: "ipam", handle: freeFirst},
		"first-range-kept":                    {on: "ipam", handle: keepFirstRange},
		"del-without-namespace-frees-nothing": skipping("ipam", cni.CommandDel, withoutNamespace),
		"del-frees-all-of-the-container": around("ipam", cni.CommandDel,
			func(inv cni.Invocation, next serve) ([]byte, error) {
				for _, inv.IfName = range []string{inv.IfName, "eth0"} {
					if _, err := next(inv); err != nil {
						return nil, err
					}
				}
				return nil, nil
			}),
		"ipam-touches-the-container": {on: "ipam", handle: toggleLoopback},
	}
}

// freeFirst releases the address of an attachment that requests another address.
func freeFirst(ctx context.Context, inv cni.Invocation, next cni.Handler) ([]byte, error) {
	if inv.Command != cni.CommandAdd || !strings.Contains(inv.Args, "IP=") || !reserved(inv) {
		return next.Handle(ctx, inv)
	}

	inv.Command = cni.CommandDel
	if _, err := next.Handle(ctx, inv); err != nil {
		return nil, err
	}
	return nil, cni.Errorf(100, "%s has an address already", inv.ContainerID)
}

// reserved reports whether a file names the container.
func reserved(inv cni.Invocation) bool {
	names, _ := filepath.Glob(filepath.Join(dataDir(inv), "*", "*"))
	for _, name := range names {
		if content, err := os.ReadFile(name); err == nil && strings.Contains(string(content), inv.ContainerID) {
			return true
		}
	}
	return false
}

// keepFirstRange keeps the address of the first range when the second range is
// exhausted.
func keepFirstRange(ctx context.Context, inv cni.Invocation, next cni.Handler) ([]byte, error) {
	out, err := next.Handle(ctx, inv)

	var ipam map[string]any
	decode(parse(inv.Config)["ipam"], &ipam)
	ranges, _ := ipam["ranges"].([]any)
	if inv.Command != cni.CommandAdd || err == nil || len(ranges) != 2 {
		return out, err
	}

	ipam["ranges"] = ranges[:1]
	_, _ = next.Handle(ctx, with(inv, "ipam", ipam))
	return out, err
}

// toggleLoopback sets the container's loopback interface up in ADD, and down in DEL.
func toggleLoopback(ctx context.Context, inv cni.Invocation, next cni.Handler) ([]byte, error) {
	out, err := next.Handle(ctx, inv)
	if err != nil {
		return out, err
	}

	change := map[cni.Command]func(*nl.Conn, netlink.Link) error{
		cni.CommandAdd: (*nl.Conn).SetUp, cni.CommandDel: (*nl.Conn).SetDown,
	}[inv.Command]
	if change != nil {
		inv.IfName = "lo"
		_ = onInterface(inv, change)
	}
	return out, nil
}
