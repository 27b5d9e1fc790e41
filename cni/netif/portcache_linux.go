package netif

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
)

// portCache has the addresses behind the ports of a bridge, by the index of the port. The kernel does not reuse indexes, so
// every version of the file is correct, and writers need no lock. A torn or lost file only costs requests.
type portCache map[int][]netip.Addr

// The file has a checksum, and then one entry for each address.
const (
	sumSize   = 4
	entrySize = 4 + 16 // index and address
)

func (n *Namespace) portsFile(bridge Link) string {
	return filepath.Join(lockDir, fmt.Sprintf("netns-%d-bridge-%d.ports", n.ns.Inode(), bridge.Index))
}

// portsSum includes the MAC address of the bridge, because a later namespace may get the same inode number.
func portsSum(bridge Link, entries []byte) uint32 {
	return crc32.Update(crc32.ChecksumIEEE(bridge.MAC), crc32.IEEETable, entries)
}

func (n *Namespace) loadPorts(bridge Link) portCache {
	data, _ := os.ReadFile(n.portsFile(bridge))
	if len(data)%entrySize != sumSize || binary.BigEndian.Uint32(data) != portsSum(bridge, data[sumSize:]) {
		return nil
	}
	cache := make(portCache, len(data)/entrySize)
	for entry := range slices.Chunk(data[sumSize:], entrySize) {
		index := int(binary.BigEndian.Uint32(entry))
		cache[index] = append(cache[index], netip.AddrFrom16([16]byte(entry[4:])).Unmap())
	}
	return cache
}

func (n *Namespace) savePorts(bridge Link, cache portCache) {
	data := make([]byte, sumSize)
	for index, addrs := range cache {
		for _, addr := range addrs {
			bytes := addr.As16()
			data = append(binary.BigEndian.AppendUint32(data, uint32(index)), bytes[:]...)
		}
	}
	binary.BigEndian.PutUint32(data, portsSum(bridge, data[sumSize:]))
	_ = os.WriteFile(n.portsFile(bridge), data, 0o600) // the lock of an earlier ADD has made the directory
}

// forgetPorts removes the file of a bridge.
func (n *Namespace) forgetPorts(bridge Link) { _ = os.Remove(n.portsFile(bridge)) }
