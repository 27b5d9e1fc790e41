package ifconfig_test

import (
	"context"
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

// lengthenQueue changes a property that netif does not have, and so registers the undo itself.
func lengthenQueue(r *request) error {
	old, err := swapQueueLength(r, 5000)
	if err != nil {
		return err
	}

	r.Undo("lengthen the queue", func(context.Context) error {
		_, err := swapQueueLength(r, old)
		return err
	})
	return nil
}

// swapQueueLength opens the container's namespace anew, because an undo runs after the ADD has closed its handles.
func swapQueueLength(r *request, length int) (old int, err error) {
	err = ifconfig.InContainer(r, func(pod *netif.Namespace, i netif.Interface) error {
		return pod.Netlink(func(h *netlink.Handle) error {
			link, err := h.LinkByIndex(i.Index())
			if err != nil {
				return err
			}

			old = link.Attrs().TxQLen
			return h.LinkSetTxQLen(link, length)
		})
	})
	return old, err
}
