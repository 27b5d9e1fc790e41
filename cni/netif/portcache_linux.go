package netif

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"slices"
)

// portAddress is an address behind the port of a bridge. A file caches them. The kernel does not reuse the indexes of
// ports, so every version of the file is correct, and writers need no lock. A torn or lost file only costs requests.
type portAddress struct {
	index int
	addr  [16]byte
}

// The file has a checksum, and then one entry for each address.
const (
	sumSize   = 4
	entrySize = 4 + 16 // index and address
)

// worthSaving is the number of new ports for which the file is written, so that a bridge with few ports
// does not have one.
const worthSaving = 4

func (n *Namespace) portsFile(bridge Link) string {
	return filepath.Join(lockDir, fmt.Sprintf("netns-%d-bridge-%d.ports", n.ns.Inode(), bridge.Index))
}

// portsSum includes the MAC address of the bridge, because a later namespace may get the same inode number.
func portsSum(bridge Link, entries []byte) uint32 {
	return crc32.Update(crc32.ChecksumIEEE(bridge.MAC), crc32.IEEETable, entries)
}

func (n *Namespace) loadPorts(bridge Link) []portAddress {
	data, _ := os.ReadFile(n.portsFile(bridge))
	if len(data)%entrySize != sumSize || binary.BigEndian.Uint32(data) != portsSum(bridge, data[sumSize:]) {
		return nil
	}
	cached := make([]portAddress, 0, len(data)/entrySize+2*worthSaving)
	for entry := range slices.Chunk(data[sumSize:], entrySize) {
		cached = append(cached, portAddress{int(binary.BigEndian.Uint32(entry)), [16]byte(entry[4:])})
	}
	return cached
}

func (n *Namespace) savePorts(bridge Link, cached []portAddress) {
	data := make([]byte, sumSize, sumSize+len(cached)*entrySize)
	for _, p := range cached {
		data = append(binary.BigEndian.AppendUint32(data, uint32(p.index)), p.addr[:]...)
	}
	binary.BigEndian.PutUint32(data, portsSum(bridge, data[sumSize:]))
	_ = os.WriteFile(n.portsFile(bridge), data, 0o600) // the lock of an earlier ADD has made the directory
}

func (n *Namespace) forgetPorts(bridge Link) { _ = os.Remove(n.portsFile(bridge)) }
