package guard_test

import (
	"fmt"
	"net/netip"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/overlay/policy/guard"
)

// This is the whole plugin. A conflist names it behind the plugin that creates the interface:
//
//	"plugins": [{"type": "bridge", …}, {"type": "acme-notices", "notify": "cnikit-notices"}]
func ExampleNotices() {
	cni.Main(guard.Notices())
}

// A plugin restricts a pod's link to the pod's addresses before it brings the link up.
func ExampleGuard_Restrict() {
	g := guard.Guard{Network: "pods"}
	link := guard.Link{Name: "veth7", Bridged: true, Addresses: []netip.Addr{netip.MustParseAddr("10.244.1.5")}}
	if err := g.Restrict(link); err != nil {
		panic(err)
	}
}

// The table shows which addresses each pod may use.
func ExampleGuard_Table() {
	g := guard.Guard{Network: "pods"}
	fmt.Println("nft list table bridge", g.Table())
	// Output: nft list table bridge cnikit_sources_pods
}
