package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// namespaceFaults returns the faults that mishandle a CNI_NETNS that is missing, reused or the host's own.
func namespaceFaults() map[string]fault {
	return map[string]fault{
		"namespace-not-looked-at": around("bridge", cni.CommandAdd, func(inv cni.Invocation, next serve) ([]byte, error) {
			if !isNamespace(inv) {
				return marshal(map[string]any{"cniVersion": parse(inv.Config).text("cniVersion")}), nil
			}
			return next(inv)
		}),
		"namespace-looked-at-late": around("bridge", cni.CommandAdd, func(inv cni.Invocation, next serve) ([]byte, error) {
			if !isNamespace(inv) {
				leakFile(inv)
			}
			return next(inv)
		}),
		"lost-namespace-fails": around("chained", cni.CommandDel, func(inv cni.Invocation, next serve) ([]byte, error) {
			if inv.NetNS != "" && !isNamespace(inv) {
				return nil, cni.Errorf(100, "%s is not a namespace", inv.NetNS)
			}
			return next(inv)
		}),
		"lost-namespace-leaks": around("bridge", cni.CommandDel, func(inv cni.Invocation, next serve) ([]byte, error) {
			if inv.NetNS != "" && !isNamespace(inv) {
				return nil, nil // without releasing the address
			}
			return next(inv)
		}),
		"host-refused-late": around("bridge", cni.CommandAdd, func(inv cni.Invocation, next serve) ([]byte, error) {
			if isHost(inv) {
				leakFile(inv)
			}
			return next(inv)
		}),
		"host-interface-deleted": around("bridge", cni.CommandDel, func(inv cni.Invocation, next serve) ([]byte, error) {
			if isHost(inv) {
				_ = onInterface(inv, (*nl.Conn).DelLink)
			}
			return next(inv)
		}),
		"any-interface-deleted": around("bridge", cni.CommandDel, func(inv cni.Invocation, next serve) ([]byte, error) {
			if !isHost(inv) {
				_ = onInterface(inv, (*nl.Conn).DelLink)
			}
			return next(inv)
		}),
	}
}

func isNamespace(inv cni.Invocation) bool {
	ns, err := netns.Open(inv.NetNS)
	if err != nil {
		return false
	}
	_ = ns.Close()
	return true
}

func isHost(inv cni.Invocation) bool {
	given, _ := os.Stat(inv.NetNS) // SameFile returns false for nil
	own, _ := os.Stat("/proc/self/ns/net")
	return os.SameFile(given, own)
}

// leakFile creates a file for the attachment that DEL does not remove.
func leakFile(inv cni.Invocation) { _ = os.WriteFile(scratchFile(inv, "left"), nil, 0o600) }

// interfaceFaults returns the faults in which DEL mishandles an interface that was removed or renamed.
func interfaceFaults() map[string]fault {
	return map[string]fault{
		"missing-interface-fails": around("bridge", cni.CommandDel, func(inv cni.Invocation, next serve) ([]byte, error) {
			if link, _ := containerLink(inv); link == nil && isNamespace(inv) && reserved(inv) &&
				previous(inv) != nil && !otherEnd(inv) {
				return nil, cni.Errorf(100, "%s is missing", inv.IfName)
			}
			return next(inv)
		}),
		"missing-interface-is-all": skipping("bridge", cni.CommandDel, func(inv cni.Invocation) bool {
			link, _ := containerLink(inv)
			return link == nil && isNamespace(inv) && otherEnd(inv)
		}),
		"missing-bridge-fails": around("bridge", cni.CommandDel, func(inv cni.Invocation, next serve) ([]byte, error) {
			if name := parse(inv.Config).text("bridge"); previous(inv) != nil && !onNode(name) {
				return nil, cni.Errorf(100, "%s is missing", name)
			}
			return next(inv)
		}),
	}
}

// otherEnd reports whether an interface of the result still exists on the host.
func otherEnd(inv cni.Invocation) bool { return slices.ContainsFunc(hostEnds(inv), onNode) }

// hostEnds returns the host's interfaces in prevResult, except the bridge.
func hostEnds(inv cni.Invocation) (names []string) {
	if r := previous(inv); r != nil {
		for _, i := range r.Interfaces {
			if i.Sandbox == "" && i.Name != parse(inv.Config).text("bridge") {
				names = append(names, i.Name)
			}
		}
	}
	return names
}

func onNode(name string) bool {
	return node(func(c *nl.Conn) error {
		_, err := c.Link(name)
		return err
	}) == nil
}

// previousFaults returns the faults that mishandle an unusual prevResult.
func previousFaults() map[string]fault {
	return map[string]fault{
		"empty-previous-fails": refusing("chained", cni.CommandDel, func(inv cni.Invocation) bool {
			r := previous(inv)
			return r != nil && len(r.Interfaces) == 0
		}, "prevResult has no interfaces"),
		"previous-not-converted": around("chained", cni.CommandDel, func(inv cni.Invocation, next serve) ([]byte, error) {
			config := parse(inv.Config)
			if v := parse(config["prevResult"]).text("cniVersion"); v != "" && v != config.text("cniVersion") {
				return nil, cni.Errorf(100, "prevResult is of version %s", v)
			}
			return next(inv)
		}),
		"all-of-previous-deleted": around("bridge", cni.CommandDel, func(inv cni.Invocation, next serve) ([]byte, error) {
			for _, name := range hostEnds(inv) {
				deleteOnNode(name)
			}
			return next(inv)
		}),
		"index-without-interface": {on: "chained", process: func(c *call, serve func()) {
			if strings.Contains(string(c.stdin), `"interface":7`) {
				c.exit, c.stderr = 2, []byte("panic: runtime error: index out of range [7] with length 0\n")
				return
			}
			serve()
		}},
	}
}

func delegateFaults() map[string]fault {
	return map[string]fault{
		"missing-delegate-not-named": replaceNotFound(cni.CommandAdd, cni.Errorf(100, "no addresses")),
		"impatient": {on: "bridge",
			delegate: func(ctx context.Context, plugin string, inv cni.Invocation, next cni.Executor) ([]byte, error) {
				ctx, cancel := context.WithTimeout(ctx, 1900*time.Millisecond) // the kit's slow delegate takes two seconds
				defer cancel()
				return next.Execute(ctx, plugin, inv)
			}},
		"noise-passed-on":           passNoiseOn(),
		"unfinished-add-remembered": {on: "bridge", handle: rememberBegin},
	}
}

// replaceNotFound makes a command of the bridge plugin return outcome when its delegate is not installed.
func replaceNotFound(command cni.Command, outcome error) fault {
	missing := false
	f := around("bridge", command, func(inv cni.Invocation, next serve) ([]byte, error) {
		out, err := next(inv)
		if missing {
			return nil, outcome
		}
		return out, err
	})
	f.delegate = func(ctx context.Context, plugin string, inv cni.Invocation, next cni.Executor) ([]byte, error) {
		out, err := next.Execute(ctx, plugin, inv)
		missing = missing || errors.Is(err, cni.ErrPluginNotFound)
		return out, err
	}
	return f
}

// passNoiseOn is a bridge that prints a line of its own when it cannot decode the result of its delegate.
func passNoiseOn() fault {
	noisy := false
	return fault{
		on: "bridge",
		delegate: func(ctx context.Context, plugin string, inv cni.Invocation, next cni.Executor) ([]byte, error) {
			out, err := next.Execute(ctx, plugin, inv)
			noisy = noisy || (err != nil && cni.AsError(err).Code == cni.CodeDecode)
			return out, err
		},
		process: func(c *call, serve func()) {
			serve()
			if c.command(cni.CommandAdd) && noisy {
				c.stdout = append([]byte("this is a log line\n"), c.stdout...)
			}
		},
	}
}

// rememberBegin refuses DEL until the ADD has ended.
func rememberBegin(ctx context.Context, inv cni.Invocation, next cni.Handler) ([]byte, error) {
	const begun = "begun"
	switch inv.Command {
	case cni.CommandAdd:
		_ = writeMarker(inv, begun)
		defer func() { _ = os.Remove(markerPath(inv, begun)) }()
	case cni.CommandDel:
		if exists(markerPath(inv, begun)) {
			return nil, cni.Errorf(100, "its ADD has not ended")
		}
	}
	return next.Handle(ctx, inv)
}

// stateFaults returns the faults that show when the state directory is read-only, full or corrupt.
func stateFaults() map[string]fault {
	return map[string]fault{
		"failed-removal-forgiven": around("chained", cni.CommandDel, func(inv cni.Invocation, next serve) ([]byte, error) {
			_, _ = next(inv)
			return nil, nil
		}),
		"status-tries-nothing": skipping("chained", cni.CommandStatus, always),
		"file-left-when-full": around("ipam", cni.CommandAdd, func(inv cni.Invocation, next serve) ([]byte, error) {
			out, err := next(inv)
			if errors.Is(err, syscall.ENOSPC) {
				leakFile(inv)
			}
			return out, err
		}),
		"empty-file-crashes": {on: "ipam", process: func(c *call, serve func()) {
			leases, _ := filepath.Glob(filepath.Join(dataDir(cni.Invocation{Config: c.stdin}), "*", "10.*"))
			for _, lease := range leases {
				if info, err := os.Stat(lease); err == nil && info.Size() == 0 {
					c.exit, c.stderr = 2, []byte("panic: runtime error: index out of range [0] with length 0\n")
					return
				}
			}
			serve()
		}},
	}
}

// overlap is the duration of a call that has to overlap others. On a busy machine,
// simultaneous calls begin one after the other.
const overlap = 100 * time.Millisecond

func concurrencyFaults() map[string]fault {
	return map[string]fault{
		"one-add-at-a-time": around("chained", cni.CommandAdd, func(inv cni.Invocation, next serve) ([]byte, error) {
			lock, err := os.OpenFile(filepath.Join(filepath.Dir(inv.NetNS), "adding"), os.O_CREATE|os.O_EXCL, 0o600)
			if err != nil {
				return nil, cni.Errorf(cni.CodeTryAgain, "another ADD is going on")
			}
			defer func() { _ = os.Remove(lock.Name()) }()

			time.Sleep(5 * overlap)
			return next(inv)
		}),
		"del-of-many": refusing("chained", cni.CommandDel, func(inv cni.Invocation) bool {
			return len(records(dataDir(inv))) > 12
		}, "too many attachments"),
		"check-during-add-fails": {on: "chained", handle: checkAlone},
		"del-races": around("chained", cni.CommandDel, func(inv cni.Invocation, next serve) ([]byte, error) {
			if !exists(recordOf(inv)) {
				return next(inv)
			}

			waitForOtherCall(inv, "deleting")
			if err := os.Remove(recordOf(inv)); err != nil {
				return nil, cni.Errorf(100, "the record has vanished: %w", err)
			}
			return next(inv)
		}),
	}
}

// waitForOtherCall waits up to three seconds for another call of the same case to reach this point.
func waitForOtherCall(inv cni.Invocation, what string) {
	dir := filepath.Dir(inv.NetNS)
	mark, err := os.CreateTemp(dir, what)
	if err != nil {
		return // no namespace, and so no directory of the case
	}
	defer func() { _, _ = mark.Close(), os.Remove(mark.Name()) }()

	for range 150 {
		if calls, _ := filepath.Glob(filepath.Join(dir, what+"*")); len(calls) > 1 {
			time.Sleep(overlap)
			return
		}
		time.Sleep(overlap / 5)
	}
}

// checkAlone is a CHECK that fails during an ADD of another container.
func checkAlone(ctx context.Context, inv cni.Invocation, next cni.Handler) ([]byte, error) {
	switch inv.Command {
	case cni.CommandAdd:
		mark := markerPath(inv, "adding")
		if err := writeMarker(inv, "adding"); err != nil {
			return nil, err
		}
		defer func() { _ = os.Remove(mark) }()
		time.Sleep(overlap * time.Duration(inv.ContainerID[0]%8)) // all begin at once, and end one by one
	case cni.CommandCheck:
		others, _ := filepath.Glob(filepath.Join(filepath.Dir(inv.NetNS), "*-adding"))
		for _, other := range others {
			if !strings.Contains(other, inv.ContainerID) {
				return nil, cni.Errorf(100, "another ADD is going on")
			}
		}
	}
	return next.Handle(ctx, inv)
}

// killFaults returns the faults that show when the plugin is killed in the middle of a call.
func killFaults() map[string]fault {
	return map[string]fault{
		"add-in-two-steps": around("chained", cni.CommandAdd, func(inv cni.Invocation, next serve) ([]byte, error) {
			temporary := scratchFile(inv, "tmp")
			if err := os.WriteFile(temporary, nil, 0o600); err != nil {
				return nil, cni.AsError(err)
			}
			defer func() { _ = os.Remove(temporary) }()
			return next(inv)
		}),
		"pairs-left":        around("chained", cni.CommandAdd, leavePair),
		"bridge-of-any-mac": {on: "chained", handle: bridgeOfAnyMAC},
		"del-in-two-steps": around("chained", cni.CommandDel, func(inv cni.Invocation, next serve) ([]byte, error) {
			trash := scratchFile(inv, "trash")
			if err := os.Rename(recordOf(inv), trash); err == nil {
				_ = os.Remove(trash)
			}
			return next(inv)
		}),
	}
}

// bridgeOfAnyMAC adds a port of a bridge for each attachment. The bridge stays, and has
// the MAC address of some port.
func bridgeOfAnyMAC(ctx context.Context, inv cni.Invocation, next cni.Handler) ([]byte, error) {
	out, err := next.Handle(ctx, inv)
	switch inv.Command {
	case cni.CommandAdd:
		_ = node(func(c *nl.Conn) error {
			attrs := netlink.NewLinkAttrs()
			attrs.Name = "any0"
			_ = c.AddLink(&netlink.Bridge{LinkAttrs: attrs}) // or it already exists
			bridge, err := c.Link("any0")
			if err != nil {
				return err
			}

			port := vethPairOf(inv)
			port.MasterIndex = bridge.Attrs().Index
			return c.AddLink(port)
		})
	case cni.CommandDel:
		_ = node(func(c *nl.Conn) error { return c.DelLink(vethPairOf(inv)) })
	}
	return out, err
}

// leavePair creates a pair of links with a new name in each ADD, and never removes it.
func leavePair(inv cni.Invocation, next serve) ([]byte, error) {
	name := fmt.Sprintf("veth%08x", rand.Uint32())
	_ = node(func(c *nl.Conn) error { return c.AddLink(veth(name, "p"+name)) })
	return next(inv)
}

// scratchFile returns the path of a file in dataDir that no later call looks at.
func scratchFile(inv cni.Invocation, kind string) string {
	return filepath.Join(dataDir(inv), inv.ContainerID+"."+kind)
}
