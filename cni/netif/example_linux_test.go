package netif_test

import (
	"fmt"

	"github.com/vishvananda/netns"

	"github.com/cnikit/cnikit/cni/netif"
)

// A namespace passes from github.com/vishvananda/netns to netif and back. Each side closes only what it has opened.
func ExampleNamespace_WithFd() {
	handle, err := netns.Get() // or netns.GetFromName("blue")
	if err != nil {
		fmt.Println(err)
		return
	}
	defer handle.Close()

	// netif opens a descriptor of its own, so ns stays valid after the handle is closed.
	ns, err := netif.Open(fmt.Sprintf("/proc/self/fd/%d", int(handle)))
	if err != nil {
		fmt.Println(err)
		return
	}
	defer ns.Close()

	// In the other direction the descriptor is only lent: don't close or keep it.
	err = ns.WithFd(func(fd int) error {
		fmt.Println("same namespace:", netns.NsHandle(fd).Equal(handle))
		return nil
	})
	if err != nil {
		fmt.Println(err)
	}
	// Output: same namespace: true
}
