package lab

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/wireguard"
)

// A tunnel has the facts of a value of -backend.
type tunnel struct {
	device   string
	overhead int    // bytes, over IPv4
	protocol int    // of its routes
	peers    string // a command that prints the peers of the device

	settles time.Duration // after a repair; WireGuard repeats a refused handshake after five seconds
}

func (o options) encrypts() bool { return o.backend == "wireguard" }

func (o options) tunnel() tunnel {
	if o.encrypts() {
		// IPv4 (20), UDP (8), WireGuard (32)
		const device = wireguard.DefaultDevice
		return tunnel{device, 60, 156, "wg show " + device + " # of wireguard-tools", repairLimit}
	}
	// Ethernet (14), VXLAN (8), UDP (8), IPv4 (20)
	return tunnel{vxlanDevice, 50, 155, "bridge fdb show dev " + vxlanDevice, 0}
}

// kernelHasWireGuard creates a device in a temporary namespace.
func kernelHasWireGuard(ctx context.Context) error {
	ns, err := cnitest.NewNamespace()
	if err != nil {
		return err
	}
	defer func() { _ = ns.Remove() }()
	if out, err := ns.Command(ctx, "ip", "link", "add", "probe", "type", "wireguard").CombinedOutput(); err != nil {
		return fmt.Errorf("-backend wireguard: this kernel cannot create a WireGuard device (%s); "+
			"it needs Linux 5.6 with CONFIG_WIREGUARD: run modprobe wireguard, or use -backend vxlan",
			strings.TrimSpace(string(out)))
	}
	return nil
}

func (n *node) keyFile() string { return n.path("wireguard.key") }

// makeKey makes the private key on the node, and puts the public key into its record.
func (n *node) makeKey(ctx context.Context) error {
	cmd := exec.CommandContext(ctx, filepath.Join(n.opts.bin, "cnikit-agent"),
		"public-key", "-wireguard-key-file", n.keyFile())
	cmd.Stderr = n.log
	key, err := cmd.Output()
	if err != nil {
		return fmt.Errorf("make the key of %s: %w", n.Name, err)
	}
	n.Data = map[string]string{wireguard.PublicKeyData: strings.TrimSpace(string(key))}
	return nil
}

// cutOff returns a command with which an operator breaks the tunnel to another node below its routes.
func (o options) cutOff(other *node) string {
	device := o.tunnel().device
	if o.encrypts() {
		return "ip link set " + device + " down"
	}
	return fmt.Sprintf("bridge fdb del %s dev %s dst %s", overlay.TunnelMAC(other.UID), device, other.Addresses[0])
}
