package wireguard

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os/exec"
	"strings"
	"syscall"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// observeDevices returns the device, and leftovers with its alias.
func (k *kernel) observeDevices(context.Context) (map[string]device, error) {
	c, err := k.connect()
	if err != nil {
		return nil, err
	}
	links, interrupted := c.SharedLinks()
	if interrupted != nil && !errors.Is(interrupted, nl.ErrPartial) {
		return nil, interrupted
	}

	// A FieldError means that the configured MTU is too large. That counts as a flaw, so writeDevice reports it.
	mtu, mtuErr := k.desiredMTU(c)
	if mtuErr != nil && !errors.As(mtuErr, new(*FieldError)) {
		return nil, mtuErr
	}

	seen, index := map[string]device{}, 0
	for _, l := range links {
		attrs := l.Attrs()
		if !k.hasOurAlias(l) {
			continue
		}

		d := device{Local: k.wanted.localNode().Underlay}
		if attrs.Name == k.config.Device {
			has, usable, err := k.probeDevice(l)
			if err != nil {
				return nil, err
			}

			index = attrs.Index
			d.Port = has.port
			d.Flaws.add(!usable, "of another kind")
			d.Flaws.add(has.mark != 0, "with a firewall mark")
			d.Flaws.add(attrs.MasterIndex != 0, "with a master")
			wrongMTU := mtu != 0 && attrs.MTU != mtu
			d.Flaws.add(mtuErr != nil || wrongMTU, fmt.Sprintf("mtu %d", attrs.MTU))
			d.Flaws.add(!isUp(l), "down")
		}
		seen[attrs.Name] = d
	}

	k.index.Store(int64(index))
	return seen, hostnet.Partial(interrupted)
}

func isUp(l netlink.Link) bool { return l.Attrs().Flags&net.FlagUp != 0 }

// probeDevice reads the settings of the link that has the device's name. The bool reports whether the link is usable:
// it is of the configured kind, and it answers.
func (k *kernel) probeDevice(l netlink.Link) (settings, bool, error) {
	if l.Type() != k.config.kind() {
		return settings{}, false, nil
	}

	has, err := k.readSettings()
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, unix.ECONNREFUSED) {
		return settings{}, false, nil
	}
	return has, err == nil, err
}

// ours reports whether a link has our alias, or is a blank device whose creator was killed before setting the alias.
func (k *kernel) ours(l netlink.Link) bool {
	if attrs := l.Attrs(); attrs.Name != k.config.Device || attrs.Alias != "" {
		return k.hasOurAlias(l)
	}

	has, usable, _ := k.probeDevice(l)
	return usable && has.secret.key == nil && len(has.peers) == 0
}

// removeDevices removes the device and the leftovers.
func (k *kernel) removeDevices() error {
	c, err := k.connect()
	if err != nil {
		return err
	}
	return k.removeLinks(c, k.ours)
}

func (k *kernel) removeLinks(c *hostnet.Conn, selected func(netlink.Link) bool) error {
	links, err := c.Links()
	errs := []error{err}
	for _, l := range links {
		if selected(l) {
			errs = append(errs, c.DelLink(l))
		}
	}
	return errors.Join(errs...)
}

// writeDevice changes a working device in place. It reads the device again, because a dump may have missed it.
func (k *kernel) writeDevice(ctx context.Context, c *hostnet.Conn, w reconcile.Write[string, device]) error {
	// Remove leftovers first, because they may hold the port.
	leftOver := func(l netlink.Link) bool { return k.hasOurAlias(l) && l.Attrs().Name != k.config.Device }
	if err := k.removeLinks(c, leftOver); err != nil || w.Op == reconcile.Remove {
		return err
	}

	mtu, err := k.desiredMTU(c)
	if err != nil {
		return err
	}

	link, has, err := k.find(c)
	if err == nil && link == nil {
		link, err = k.create(ctx, c, mtu)
	}
	if err != nil {
		return err
	}
	attrs := link.Attrs()
	k.index.Store(int64(attrs.Index))

	portChanged := has.port != k.config.Port
	// After a failure, wireguard-go only binds when its link comes up.
	restarts := portChanged && k.config.Userspace != ""
	for _, step := range []struct {
		needed bool
		do     func() error
	}{
		{!k.hasOurAlias(link), func() error { return k.adopt(c, link) }},
		{attrs.MasterIndex != 0, func() error { return c.SetNoMaster(link) }},
		{mtu != 0 && attrs.MTU != mtu, func() error { return c.SetMTU(link, mtu) }},
		{restarts, func() error { return c.SetDown(link) }},
		{!k.holdsPort(link, has), func() error { return k.tryPort(c) }},
		{portChanged || has.mark != 0, func() error {
			return k.configure(wgtypes.Config{ListenPort: &k.config.Port, FirewallMark: new(int)})
		}},
		{restarts || !isUp(link), func() error { return c.SetUp(link) }},
	} {
		if !step.needed {
			continue
		}
		if err := step.do(); err != nil {
			return err
		}
	}

	addressChanged := w.Observed != nil && w.Observed.Local != w.Desired.Local
	if portChanged || !isUp(link) || addressChanged {
		k.handshaker.request(keysOf(has.peers)...)
	}
	return nil
}

// find returns the backend's device, or nil. It removes a device that cannot be changed to a usable one.
func (k *kernel) find(c *hostnet.Conn) (netlink.Link, settings, error) {
	link, err := c.Link(k.config.Device)
	switch {
	case errors.Is(err, nl.ErrNotFound):
		return nil, settings{}, nil
	case err != nil:
		return nil, settings{}, err
	case !k.ours(link):
		return nil, settings{}, nameTaken(link)
	}

	has, usable, err := k.probeDevice(link)
	if err != nil || usable {
		return link, has, err
	}
	return nil, settings{}, c.DelLink(link)
}

// create returns a blank device.
func (k *kernel) create(ctx context.Context, c *hostnet.Conn, mtu int) (netlink.Link, error) {
	if mtu == 0 {
		return nil, obstacleError(hostnet.NoUnderlay(k.wanted.localNode().Underlay))
	}
	if err := k.checkSupport(c); err != nil {
		return nil, err
	}

	if k.config.Userspace != "" {
		if err := k.startUserspace(ctx, c); err != nil {
			return nil, err
		}
		return c.Link(k.config.Device)
	}

	attrs := netlink.NewLinkAttrs()
	attrs.Name, attrs.MTU = k.config.Device, mtu
	if err := c.AddLink(&netlink.Wireguard{LinkAttrs: attrs}); err != nil {
		return nil, err
	}
	return c.Link(k.config.Device)
}

// adopt sets the alias on a blank device. It also disables the link-local address, which the peers would refuse.
func (k *kernel) adopt(c *hostnet.Conn, link netlink.Link) error {
	if err := c.SetNoLinkLocal(link); err != nil && !errors.Is(err, unix.EAFNOSUPPORT) {
		return err
	}
	return c.SetAlias(link, k.config.alias())
}

// startUserspace runs wireguard-go, and returns once its daemon answers.
func (k *kernel) startUserspace(ctx context.Context, c *hostnet.Conn) error {
	cmd := exec.CommandContext(ctx, k.config.Userspace, k.config.Device)
	cmd.Env = []string{}                                 // inherited variables could keep it in the foreground
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // signals to this process must not end the tunnel
	cmd.WaitDelay = time.Second

	var output []byte
	err := c.NS().Do(func() (err error) {
		output, err = cmd.CombinedOutput()
		return err
	})
	if err != nil {
		text := strings.TrimSpace(string(output))
		lastLine := text[strings.LastIndexByte(text, '\n')+1:]
		return fmt.Errorf("run %s: %w: %s", cmd, err, lastLine)
	}

	// The daemon sets its default MTU before it serves the socket, and would overwrite ours.
	_, err = k.readSettings()
	return err
}

// checkSupport returns an error if the host cannot create the device.
func (k *kernel) checkSupport(c *hostnet.Conn) error {
	if k.config.Userspace == "" {
		if errors.Is(c.ProbeWireGuard(), errors.ErrUnsupported) {
			return hostnet.Wrap(reconcile.Finding{
				Code:    codes.WireGuardUnavailable,
				Message: "this kernel does not have WireGuard (Linux 5.6, CONFIG_WIREGUARD)",
				Fix:     "run modprobe wireguard, install the extra modules of this kernel, or use another backend",
			}, errors.ErrUnsupported)
		}
		return nil
	}

	if _, err := exec.LookPath(k.config.Userspace); err != nil {
		return obstacleError(hostnet.Obstacle{
			Code: codes.WireGuardUnavailable, Subject: k.config.Userspace,
			Key: "userspace", Value: k.config.Userspace, Reason: "not an executable", Fix: "set it to the path of wireguard-go",
		})
	}
	return nil
}

// holdsPort reports whether the device may have bound the port. wireguard-go can keep it while its link is down.
func (k *kernel) holdsPort(link netlink.Link, has settings) bool {
	return has.port == k.config.Port && (isUp(link) || k.config.Userspace != "")
}

// tryPort returns an error if another socket has the port. wireguard-go would only log that.
func (k *kernel) tryPort(c *hostnet.Conn) error {
	if !c.PortInUse("udp", k.config.Port) {
		return nil
	}
	const user = "a program or another tunnel on this node"
	return obstacleError(hostnet.PortTaken(k.config.Port, user, "stop it, or use another port"))
}

func nameTaken(by netlink.Link) error {
	return obstacleError(hostnet.NameTaken(by.Attrs().Name, by.Type()))
}

// obstacles returns the reasons why the backend cannot work on this host, joined. It does not change the host.
func (k *kernel) obstacles() error {
	c, err := k.connect()
	if err != nil {
		return err
	}

	mtu, err := k.desiredMTU(c)
	if own := k.wanted.localNode().Underlay; err == nil && mtu == 0 && own.IsValid() {
		err = obstacleError(hostnet.NoUnderlay(own))
	}
	errs := []error{err}

	switch link, err := c.Link(k.config.Device); {
	case errors.Is(err, nl.ErrNotFound):
		errs = append(errs, k.checkSupport(c), k.tryPort(c))
	case err != nil:
		errs = append(errs, err)
	case !k.ours(link):
		errs = append(errs, nameTaken(link))
	default:
		if has, _, _ := k.probeDevice(link); !k.holdsPort(link, has) {
			errs = append(errs, k.tryPort(c))
		}
	}

	if _, err := ReadKeys(k.config.KeyFile); err != nil && !errors.Is(err, fs.ErrNotExist) {
		unreadable := reconcile.Finding{Code: codes.WireGuardKey, Subject: k.config.KeyFile, Message: err.Error()}
		errs = append(errs, hostnet.Wrap(unreadable, err))
	}
	return errors.Join(errs...)
}
