// Command block-ipam is an IPAM plugin for clusters without Pod CIDRs on their Nodes. All nodes have the same
// ranges. A node claims blocks of up to 64 addresses in the Kubernetes API when it needs them, and keeps the leases
// on its disk. README.md describes how to install it.
package main

import (
	"cmp"
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/dropin"
	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/hostlocal"
	"github.com/cnikit/cnikit/ipam/plugin"
)

func main() { dropin.Main("block-ipam", handler()) }

func handler() cni.Handler {
	p := plugin.Over("block-ipam", open)
	p.Timeout = 2 * time.Minute
	return p.Handler()
}

// config holds the keys that this plugin adds to those of cnikit-ipam.
type config struct {
	IPAM struct {
		Kubeconfig string `json:"kubeconfig"` // default: the kubelet's, where kubeadm puts it
		Node       string `json:"node"`       // default: the lowercase hostname, as for the kubelet
		BlockSize  uint   `json:"blockSize"`  // addresses; default: 64, and less in a small range
	} `json:"ipam"`
}

// open returns the allocator of a request. Only ADD needs blocks, so the other commands work without the API server.
func open(r *cni.Request[plugin.Config], sets []ipam.RangeSet) (ipam.Allocator, error) {
	leases, err := r.Config.Store(r.Network)
	if err != nil {
		return nil, cni.Errorf(cni.CodeInvalidConfig, "%w", err)
	}

	a := &allocator{leases: leases, sets: sets, log: r.Log}
	a.options, _ = r.Config.PoolOptions() // Validate has refused invalid options, unless this is a cleanup
	if a.Pool, err = ipam.NewPool(leases, a.options, sets...); err != nil {
		return nil, err
	}

	dir := filepath.Join(cmp.Or(r.Config.IPAM.DataDir, hostlocal.DefaultDataDir), ".blocks")
	if a.record, err = hostlocal.New(dir, r.Network, hostlocal.Options{}); err != nil || r.Command != cni.CommandAdd {
		return a, err
	}
	if len(sets) == 0 {
		return a.Pool, nil // refuses the ADD
	}

	var c config
	if err := json.Unmarshal(r.RawConfig, &c); err != nil {
		return nil, cni.Errorf(cni.CodeInvalidConfig, "read ipam.kubeconfig, ipam.node and ipam.blockSize: %w", err)
	}
	if !slices.Contains([]uint{0, 4, 8, 16, 32, 64}, c.IPAM.BlockSize) {
		return nil, &cni.FieldError{Key: "ipam.blockSize", Value: c.IPAM.BlockSize,
			Reason: "is not a valid block size", Fix: "use 4, 8, 16, 32 or 64 addresses, or omit it"}
	}

	host, _ := os.Hostname() // without a name, the Node is not found
	a.api = &api{node: cmp.Or(c.IPAM.Node, strings.ToLower(host)), network: r.Network, blockSize: c.IPAM.BlockSize}
	return a, a.api.connect(cmp.Or(c.IPAM.Kubeconfig, "/etc/kubernetes/kubelet.conf"))
}
