package firewall

import (
	"math"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// linkIndex returns the index of an interface, or a number that no interface has. Sample packets often name absent
// links, for each of which the ioctl SIOCGIFINDEX would run modprobe.
func linkIndex(name string) uint32 {
	const absent = math.MaxUint32
	if name == "" || len(name) >= unix.IFNAMSIZ {
		return absent
	}

	conn, err := nl.Open()
	if err != nil {
		return absent
	}
	defer conn.Close()

	link, err := conn.BriefLink(name)
	if err != nil {
		return absent
	}
	return uint32(link.Attrs().Index)
}

// memoizedIndex returns [linkIndex] with one lookup for each name.
func memoizedIndex() func(string) uint32 {
	known := map[string]uint32{}
	return func(name string) uint32 {
		if _, ok := known[name]; !ok {
			known[name] = linkIndex(name)
		}
		return known[name]
	}
}
