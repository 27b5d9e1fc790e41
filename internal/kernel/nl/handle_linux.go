package nl

import (
	"errors"
	"fmt"
	"reflect"

	"github.com/vishvananda/netlink"
	nlsys "github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// families is the number of netlink families, MAX_LINKS in linux/netlink.h.
const families = 32

var errLibraryChanged = errors.New("this version of github.com/vishvananda/netlink is not supported; upgrade cnikit")

func newHandle() (*netlink.Handle, error) {
	h, err := netlink.NewHandle(unix.NETLINK_ROUTE)
	if err != nil {
		return nil, err
	}
	if err := h.SetSocketTimeout(nlmsg.Timeout); err != nil {
		h.Close()
		return nil, err
	}
	return h, nil
}

// WithHandle calls fn with a handle of the library on the namespace of the calling thread. Its
// requests are not counted in any [Conn.Writes]. Once fn has returned, they fail.
//
// A handle without a socket for a family, such as a closed one, opens one in the namespace of whichever thread uses it.
// So the handle is left with a dead socket for every family. The library has no call for that, hence the reflection.
func WithHandle(fn func(*netlink.Handle) error) error {
	h, err := newHandle()
	if err != nil {
		return fmt.Errorf("open route netlink: %w", err)
	}

	sockets := unexported[map[int]*nlsys.SocketHandle](h, "sockets")
	if sockets == nil {
		h.Close()
		return errLibraryChanged
	}
	route := (*sockets)[unix.NETLINK_ROUTE]

	defer func() {
		kill(route.Socket)
		dead := make(map[int]*nlsys.SocketHandle, families)
		for family := range families {
			dead[family] = route
		}
		*sockets = dead
	}()
	return fn(h)
}

// kill closes a socket after its running request, and makes all later ones fail.
func kill(s *nlsys.NetlinkSocket) {
	s.Lock()
	defer s.Unlock()

	s.Close()

	// Version 1.3.0 of the library keeps sending to the number of the descriptor, which the next socket gets.
	if fd := unexported[int32](s, "fd"); fd != nil {
		*fd = -1
	}
}

// unexported returns a pointer to a field of the struct that owner points to, or nil if it has no such field of type T.
func unexported[T any](owner any, name string) *T {
	field := reflect.ValueOf(owner).Elem().FieldByName(name)
	if !field.IsValid() || field.Type() != reflect.TypeFor[T]() {
		return nil
	}
	return (*T)(field.Addr().UnsafePointer())
}
