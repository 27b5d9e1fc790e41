package netns_test

import (
	"errors"
	"fmt"
	"io/fs"

	"github.com/cnikit/cnikit/internal/kernel/netns"
)

// A DEL without a namespace is not an error: callers can distinguish that case.
func ExampleOpen() {
	ns, err := netns.Open("/run/netns/gone/for/good")
	switch {
	case err == nil:
		defer ns.Close()
		fmt.Println("still there")
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, netns.ErrNotNetNS), errors.Is(err, errors.ErrUnsupported):
		fmt.Println("gone")
	}
	// Output: gone
}
