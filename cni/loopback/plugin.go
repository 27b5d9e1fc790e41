package loopback

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/netns"
)

const lo = "lo"

type request = cni.Request[struct{}]

// Plugin returns the plugin of type "loopback".
func Plugin() cni.Plugin[struct{}] {
	return cni.Plugin[struct{}]{
		Type: "loopback", About: "loopback brings up a container's lo interface",
		Add: add, Del: del, Check: check, Status: cni.Ready[struct{}], GC: cni.NoState[struct{}],
	}
}

// add sets lo up. In a chain it passes prevResult through instead of reporting lo.
func add(_ context.Context, r *request) (*cni.Result, error) {
	pod, err := netif.Open(r.NetNS.Path)
	if err != nil {
		return nil, err
	}
	defer pod.Close()

	link, err := pod.Link(lo)
	if err != nil {
		return nil, err
	}

	if !link.Up {
		r.Undo("set lo up", func(context.Context) error { return setDown(r.NetNS.Path) })
	}
	if err := pod.On(link).SetUp(); err != nil {
		return nil, err
	}

	if r.PrevResult != nil {
		return r.PrevResult, nil
	}
	return buildResult(r.NetNS.Path)
}

// buildResult returns the result for lo. It lacks ::1 in a namespace without IPv6.
func buildResult(path string) (*cni.Result, error) {
	all, err := addresses(path)
	if err != nil {
		return nil, fmt.Errorf("read the addresses of lo: %w", err)
	}

	result := &cni.Result{}
	index := result.AddInterface(cni.Interface{Name: lo, MAC: "00:00:00:00:00:00", Sandbox: path})
	for _, ipv4 := range []bool{true, false} {
		first := slices.IndexFunc(all, func(p netip.Prefix) bool { return p.Addr().IsLoopback() && p.Addr().Is4() == ipv4 })
		if first >= 0 {
			result.IPs = append(result.IPs, cni.IP{Address: all[first], Interface: index})
		}
	}
	return result, nil
}

// addresses returns the addresses of lo. Package netif omits them, because their scope is the host.
func addresses(path string) (found []netip.Prefix, err error) {
	err = netns.Within(path, func() error {
		link, err := net.InterfaceByName(lo)
		if err != nil {
			return err
		}

		addrs, err := link.Addrs()
		for _, addr := range addrs {
			if p, err := netip.ParsePrefix(addr.String()); err == nil {
				found = append(found, p)
			}
		}
		return err
	})
	return found, err
}

func del(_ context.Context, r *request) error {
	if r.NetNS.Gone {
		return nil
	}
	if r.IfName != lo && othersNeedLoopback(r) {
		return nil
	}
	return setDown(r.NetNS.Path)
}

// othersNeedLoopback reports whether the container may have an active interface of another attachment.
func othersNeedLoopback(r *request) bool {
	pod, err := netif.Open(r.NetNS.Path)
	if err != nil {
		return true
	}
	defer pod.Close()

	own, _ := r.PrevResult.Interface(r.IfName, r.NetNS.Path)
	mac := inet.MAC(own.MAC)
	links, err := pod.Links()
	return err != nil || slices.ContainsFunc(links, func(l netif.Link) bool {
		// Compare the MAC address too, because another container may have reused the namespace's path.
		ours := l.Name == r.IfName && (mac == nil || bytes.Equal(mac, l.MAC))
		return l.Up && l.Name != lo && !ours
	})
}

func setDown(path string) error {
	pod, err := netif.Open(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer pod.Close()

	return pod.Named(lo).SetDown()
}

func check(_ context.Context, r *request) error {
	pod, err := netif.Open(r.NetNS.Path)
	if err != nil {
		return err
	}
	defer pod.Close()

	link, err := pod.Link(lo)
	if err == nil && !link.Up {
		return errors.New("the interface lo of the container is down; attach the container again")
	}
	return err
}
