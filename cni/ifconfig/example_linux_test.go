package ifconfig_test

import (
	"testing"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
)

// docs/sdk/write-a-plugin.md links to this file for lengthenQueue.

func TestSourceRoutingConforms(t *testing.T) {
	cnitest.Run(t, cnitest.Target{
		Handler: sourceRouting().Handler(), Profile: cnitest.ProfileChained,
		Config: []byte(`{"name": "net", "type": "source-routing"}`),
	}, cnitest.Options{Strict: true})
}

func TestCableConforms(t *testing.T) {
	cnitest.Run(t, cnitest.Target{
		Handler: cable().Handler(), Profile: cnitest.ProfileInterface, Config: []byte(`{"name": "net", "type": "cable"}`),
	}, cnitest.Options{Strict: true})
}

// lengthenQueue changes a property of the node's end that netif does not have.
func lengthenQueue(r *request) error {
	node, err := netif.Current()
	if err != nil {
		return err
	}
	defer node.Close()
	end, err := ifconfig.HostEnd(r, node)
	if err != nil {
		return err
	}
	return node.Netlink(func(h *netlink.Handle) error {
		link, err := h.LinkByIndex(end.Index())
		if err != nil {
			return err
		}
		return h.LinkSetTxQLen(link, 5000)
	})
}
