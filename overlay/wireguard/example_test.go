package wireguard_test

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/wireguard"
)

// A node without a key is a problem, not an error: the others work, and packets for its pods are dropped.
func ExampleNew() {
	ranges := []netip.Prefix{netip.MustParsePrefix("10.1.0.0/16")}
	backend, err := wireguard.New(wireguard.Config{PodRanges: ranges})
	if err != nil {
		fmt.Println(err)
		return
	}
	nodes := []overlay.Node{
		{Name: "a", UID: "1", Addresses: []string{"192.0.2.1"}, PodCIDRs: []string{"10.1.1.0/24"}},
		{Name: "b", UID: "2", Addresses: []string{"192.0.2.2"}, PodCIDRs: []string{"10.1.2.0/24"},
			Data: map[string]string{wireguard.PublicKeyData: "xTIBA5rboUvnH4htodjb6e697QjLERt1NAB4mZqp8Dg="}},
		{Name: "c", UID: "3", Addresses: []string{"192.0.2.3"}, PodCIDRs: []string{"10.1.3.0/24"}},
	}
	err = backend.SetTopology(overlay.Plan(nodes, overlay.Local{NodeName: "a"}, overlay.Policy{}))
	fmt.Println(backend.Overhead(), err)
	fmt.Println(backend.Describe().Problems())
	// Output:
	// 60 <nil>
	// [node "c": publicKey "": is missing; start the node's agent with WireGuard, or publish its key]
}

// A rotation begins with a second key. The backend changes to it when the source delivers it for the own node.
func ExampleRotate() {
	dir, err := os.MkdirTemp("", "keys")
	if err != nil {
		fmt.Println(err)
		return
	}
	defer func() { _ = os.RemoveAll(dir) }()
	keyFile := filepath.Join(dir, "wireguard.key")

	before, err := wireguard.MakeKey(keyFile)
	fmt.Println(before.Published() == before.Current, err)
	during, err := wireguard.Rotate(keyFile)
	fmt.Println(during.Current == before.Current, during.Published() == during.Next, err)
	// Output:
	// true <nil>
	// true true <nil>
}
