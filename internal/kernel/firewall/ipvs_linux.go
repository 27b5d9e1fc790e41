package firewall

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// These are constants of linux/ip_vs.h.
const (
	ipvsGetService = 4
	ipvsService    = 1

	serviceFamily, serviceProtocol, serviceAddress, servicePort = 1, 2, 3, 4
)

// HasVirtualService reports whether IPVS has a UDP service at an address, in the namespace of the calling thread.
// It asks for that one service, because a list of all grows with the endpoints of the cluster.
func HasVirtualService(at netip.AddrPort) (bool, error) {
	_, err := os.Stat("/proc/thread-self/net/ip_vs")
	if err == nil { // without the module, each request would make the kernel run modprobe
		err = getService(at)
	}

	switch {
	case err == nil:
		return true, nil
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, unix.ESRCH), errors.Is(err, unix.EAFNOSUPPORT):
		return false, nil
	case errors.Is(err, unix.EPERM): // in a user namespace, where nobody can configure IPVS either
		return false, nil
	}
	return false, fmt.Errorf("look up IPVS service %v: %w", at, err)
}

// getService asks IPVS for the UDP service at an address, and returns nil if it exists.
func getService(at netip.AddrPort) error {
	s := nlmsg.NewSocket()
	defer s.Close()
	if err := s.Open(unix.NETLINK_GENERIC); err != nil {
		return err
	}

	// A request starts with a struct genlmsghdr: command, version and two reserved bytes.
	request := func(command byte, attrs []byte) []byte { return append([]byte{command, 1, 0, 0}, attrs...) }

	// Generic netlink assigns family IDs at run time.
	var ipvs uint16
	name := nlmsg.Text(unix.CTRL_ATTR_FAMILY_NAME, "IPVS")
	err := s.Ask(unix.GENL_ID_CTRL, unix.NLM_F_ACK, request(unix.CTRL_CMD_GETFAMILY, name), func(answer []byte) {
		ipvs = binary.NativeEndian.Uint16(nlmsg.Attrs(answer[unix.GENL_HDRLEN:]).Get(unix.CTRL_ATTR_FAMILY_ID))
	})
	if err != nil {
		return err
	}

	family := uint16(unix.AF_INET6)
	if at.Addr().Is4() {
		family = unix.AF_INET
	}
	service := nlmsg.Nest(ipvsService,
		nlmsg.Bytes(serviceFamily, binary.NativeEndian.AppendUint16(nil, family)),
		nlmsg.Bytes(serviceProtocol, binary.NativeEndian.AppendUint16(nil, unix.IPPROTO_UDP)),
		nlmsg.Bytes(serviceAddress, at.Addr().AsSlice()),
		nlmsg.Bytes(servicePort, binary.BigEndian.AppendUint16(nil, at.Port())))
	return s.Ask(ipvs, unix.NLM_F_ACK, request(ipvsGetService, service), func([]byte) {})
}
