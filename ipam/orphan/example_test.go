package orphan_test

import (
	"context"
	"fmt"
	"net/netip"
	"time"

	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/orphan"
)

// Judge looks at the host only for an attachment that is neither listed nor young, so this example needs no privileges.
func Example() {
	network := orphan.Network{Name: "pods", Plugin: "bridge"}
	attachments := []orphan.Attachment{
		{
			Owner:     ipam.Owner{ContainerID: "web", IfName: "eth0"},
			Addresses: []netip.Addr{netip.MustParseAddr("10.1.0.2")}, Listed: true,
		},
		{
			Owner:     ipam.Owner{ContainerID: "db", IfName: "eth0"},
			Addresses: []netip.Addr{netip.MustParseAddr("10.1.0.3")}, Written: time.Now(),
		},
	}
	verdicts, err := orphan.Judge(context.Background(), network, attachments)
	if err != nil {
		fmt.Println(err)
		return
	}
	for i, v := range verdicts {
		if v.State == orphan.Orphan {
			fmt.Println("free", attachments[i].Owner)
		} else {
			fmt.Printf("keep %s: %s\n", attachments[i].Owner, v.Reason)
		}
	}
	// Output:
	// keep web/eth0: a runtime lists it
	// keep db/eth0: it is younger than 10m0s
}
