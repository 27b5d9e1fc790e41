// Command host-device is a CNI plugin that moves an interface of the node into a container, and back
// at DEL. One of the reference plugin's keys selects the interface:
//
//	{"type": "host-device", "device": "eth1", "ipam": {…}}
//
// The node loses the addresses and routes of that interface. Devices with a driver in user space (DPDK)
// do not have an interface, and are refused.
package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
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

type config struct {
	Device     string   `json:"device"`     // the name
	HWAddr     string   `json:"hwaddr"`     // the MAC address
	KernelPath string   `json:"kernelpath"` // the directory of the device in /sys
	PCIBusID   string   `json:"pciBusID"`   // such as 0000:00:1f.6
	IPAM       cni.IPAM `json:"ipam"`       // default: no addresses
	DNS        cni.DNS  `json:"dns"`

	RuntimeConfig struct {
		DeviceID string `json:"deviceID"` // from a device plugin; replaces the other keys
	} `json:"runtimeConfig"`
}

type request = cni.Request[config]

// selector returns the test for the interface, and its description.
func (c config) selector() (match func(netif.Link) bool, key string, err error) {
	switch pci := cmp.Or(c.RuntimeConfig.DeviceID, c.PCIBusID); {
	case c.RuntimeConfig.DeviceID != "", pci != "" && c.Device+c.HWAddr+c.KernelPath == "":
		return below(filepath.Join("/sys/bus/pci/devices", pci)), "PCI device " + pci, nil
	case c.KernelPath != "" && c.Device+c.HWAddr+pci == "":
		return below(c.KernelPath), "kernelpath " + c.KernelPath, nil
	case c.Device != "" && c.HWAddr+c.KernelPath+pci == "":
		return func(l netif.Link) bool { return l.Name == c.Device }, "device " + c.Device, nil
	case c.HWAddr != "" && c.Device+c.KernelPath+pci == "":
		mac, err := net.ParseMAC(c.HWAddr)
		if err != nil {
			return nil, "", &cni.FieldError{Key: "hwaddr", Value: c.HWAddr,
				Reason: "is not a MAC address", Fix: "write 02:00:00:00:00:01"}
		}
		return func(l netif.Link) bool { return bytes.Equal(l.MAC, mac) }, "hwaddr " + c.HWAddr, nil
	}
	return nil, "", cni.Errorf(cni.CodeInvalidConfig, "set exactly one of device, hwaddr, kernelpath and pciBusID")
}

// below selects the interfaces of a device in /sys. A virtio NIC has them one directory further down.
func below(device string) func(netif.Link) bool {
	indexes := map[string]bool{}
	for _, pattern := range []string{"net/*/ifindex", "virtio*/net/*/ifindex"} {
		files, _ := filepath.Glob(filepath.Join(device, pattern)) // after an error, no interface matches
		for _, file := range files {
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

// del keeps the address while the interface may still have it.
func del(ctx context.Context, r *request) error {
	if err := ifconfig.ReturnLinks(ctx, r, mark); err != nil {
		return err
	}
	return toIPAM(ctx, r, (*cni.Delegate).Del)
}

func check(ctx context.Context, r *request) error {
	return errors.Join(cni.CheckWith[config](netif.Verify)(ctx, r), toIPAM(ctx, r, (*cni.Delegate).Check))
}

// status does not look for the interface: a container may have it, or the runtime names it with the ADD.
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
