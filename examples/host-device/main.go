// Command host-device is a CNI plugin that moves an interface of the node into a container, and back
// at DEL. The reference plugin's keys select the interface:
//
//	{"type": "host-device", "device": "eth1", "ipam": {…}}
//
// The node loses the addresses and routes of that interface. Devices with a driver in user space (DPDK)
// do not have an interface, and are refused.
package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
)

func main() { cni.Main(plugin().Handler()) }

func plugin() cni.Plugin[config] {
	return cni.Plugin[config]{Type: mark, Add: add, Del: del, Check: check, Status: status, GC: gc}
}

// mark names the plugin on each borrowed interface, so that DEL and GC find it.
const mark = "host-device"

const (
	pciDevices       = "/sys/bus/pci/devices"
	auxiliaryDevices = "/sys/bus/auxiliary/devices" // subfunctions of a NIC
)

type config struct {
	Device     string   `json:"device"`     // the name, or an alternative name
	HWAddr     string   `json:"hwaddr"`     // the MAC address
	KernelPath string   `json:"kernelpath"` // the directory of the device in /sys
	PCIBusID   string   `json:"pciBusID"`   // such as 0000:00:1f.6
	IPAM       cni.IPAM `json:"ipam"`       // default: no addresses
	DNS        cni.DNS  `json:"dns"`

	UseInterfaceNetwork bool `json:"useInterfaceNetwork"` // refused

	RuntimeConfig struct {
		DeviceID string `json:"deviceID"` // from a device plugin; replaces the other keys
	} `json:"runtimeConfig"`
}

type request = cni.Request[config]

// Validate runs before ADD, CHECK and STATUS.
func (c config) Validate() error {
	if !c.UseInterfaceNetwork {
		return nil
	}
	return &cni.FieldError{Key: "useInterfaceNetwork", Value: true, Unsupported: true,
		Reason: "is not supported", Fix: `list the interface's addresses and routes under "ipam", with the type static`}
}

// selector returns a function that matches the configured interface, and a description for error messages. The
// interface must match all keys that are set.
func (c config) selector() (match func(netif.Link) bool, key string, err error) {
	if id := c.RuntimeConfig.DeviceID; id != "" {
		return matchSysfs(filepath.Join(pciDevices, id), filepath.Join(auxiliaryDevices, id)), "device ID " + id, nil
	}

	tests := map[string]func(netif.Link) bool{}
	if c.Device != "" {
		tests["device "+c.Device] = matchName(c.Device)
	}
	if c.HWAddr != "" {
		mac, err := net.ParseMAC(c.HWAddr)
		if err != nil {
			return nil, "", &cni.FieldError{Key: "hwaddr", Value: c.HWAddr,
				Reason: "is not a MAC address", Fix: "write 02:00:00:00:00:01"}
		}
		tests["hwaddr "+c.HWAddr] = func(l netif.Link) bool { return bytes.Equal(l.MAC, mac) }
	}
	if c.KernelPath != "" {
		tests["kernelpath "+c.KernelPath] = matchSysfs(c.KernelPath)
	}
	if c.PCIBusID != "" {
		tests["pciBusID "+c.PCIBusID] = matchSysfs(filepath.Join(pciDevices, c.PCIBusID))
	}

	keys := slices.Sorted(maps.Keys(tests))
	if len(keys) == 0 {
		return nil, "", cni.Errorf(cni.CodeInvalidConfig, "set one of device, hwaddr, kernelpath and pciBusID")
	}

	match = func(l netif.Link) bool {
		return !slices.ContainsFunc(keys, func(key string) bool { return !tests[key](l) })
	}
	return match, strings.Join(keys, " and "), nil
}

// matchName selects an interface by its name, or by an alternative name, which only the kernel resolves.
func matchName(name string) func(netif.Link) bool {
	var found netif.Link
	if node, err := netif.Current(); err == nil { // BorrowLink reports the error
		defer node.Close()
		found, _ = node.Link(name)
	}

	return func(l netif.Link) bool {
		byAltName := found.Name != name && l.Index == found.Index
		return l.Name == name || byAltName
	}
}

// matchSysfs selects the interfaces of devices in /sys. A virtio NIC has them one directory further down.
func matchSysfs(devices ...string) func(netif.Link) bool {
	indexes := map[string]bool{}
	for _, device := range devices {
		direct, _ := filepath.Glob(filepath.Join(device, "net/*/ifindex")) // after an error, no interface matches
		virtio, _ := filepath.Glob(filepath.Join(device, "virtio*/net/*/ifindex"))
		for _, file := range slices.Concat(direct, virtio) {
			index, _ := os.ReadFile(file)
			indexes[strings.TrimSpace(string(index))] = true
		}
	}

	return func(l netif.Link) bool { return indexes[strconv.Itoa(l.Index)] }
}

func add(ctx context.Context, r *request) (*cni.Result, error) {
	match, key, err := r.Config.selector()
	if err != nil {
		return nil, err
	}
	if err := ifconfig.BorrowLink(ctx, r, mark, match); err != nil {
		return nil, fmt.Errorf("%s: %w", key, err)
	}

	result := &cni.Result{}
	if r.Config.IPAM.Type != "" {
		if result, err = r.Delegate(r.Config.IPAM.Type).Add(ctx); err != nil {
			return nil, err
		}
	}
	result.DNS = r.Config.DNS.Join(result.DNS)

	err = ifconfig.InContainer(r, func(_ *netif.Namespace, eth0 netif.Interface) error {
		link, err := eth0.Link()
		if err != nil {
			return err
		}
		ifconfig.Record(result, r.NetNS.Path, link)
		return ifconfig.Apply(eth0, result)
	})
	return cni.MergeResults(r.PrevResult, result), err
}

func del(ctx context.Context, r *request) error {
	return ifconfig.Detach(ctx, r, r.Config.IPAM.Type, func() error { return ifconfig.ReturnLinks(ctx, r, mark) })
}

func check(ctx context.Context, r *request) error {
	return errors.Join(cni.CheckWith[config](netif.Verify)(ctx, r), toIPAM(ctx, r, (*cni.Delegate).Check))
}

// status doesn't look for the interface: it may be in a container, or the runtime may name it only at ADD.
func status(ctx context.Context, r *request) error { return toIPAM(ctx, r, (*cni.Delegate).Status) }

// gc restores the interfaces that the kernel has returned from dead containers.
func gc(ctx context.Context, r *request) error {
	return errors.Join(ifconfig.ReturnLinks(ctx, r, mark), toIPAM(ctx, r, (*cni.Delegate).GC))
}

// toIPAM passes a command to the IPAM plugin, if the network has one.
func toIPAM(ctx context.Context, r *request, command func(*cni.Delegate, context.Context) error) error {
	if r.Config.IPAM.Type == "" {
		return nil
	}
	return command(r.Delegate(r.Config.IPAM.Type), ctx)
}
