package policy

import (
	"cmp"
	"encoding/binary"
	"slices"
	"sort"
)

// A pod may have tens of thousands of named ports, and a policy may ask for thousands of names. So the index keeps a
// sorted copy of each pod's ports, and the methods in this file work only for its pods.

// sortPorts returns the ports by name, protocol and number. It does not change its argument.
func sortPorts(ports []NamedPort) []NamedPort {
	order := func(a, b NamedPort) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Protocol, b.Protocol), cmp.Compare(a.Number, b.Number))
	}
	if slices.IsSortedFunc(ports, order) {
		return ports
	}
	return slices.SortedFunc(slices.Values(ports), order)
}

// portsWhere returns the sorted ports for which compare returns 0. They must be adjacent.
func portsWhere(ports []NamedPort, compare func(NamedPort) int) []NamedPort {
	first := sort.Search(len(ports), func(i int) bool { return compare(ports[i]) >= 0 })
	end := sort.Search(len(ports), func(i int) bool { return compare(ports[i]) > 0 })
	return ports[first:end]
}

// portsNamed returns the ports with a name. Several containers of a pod may use the same one.
func (p *Pod) portsNamed(name string) []NamedPort {
	return portsWhere(p.sortedPorts, func(port NamedPort) int { return cmp.Compare(port.Name, name) })
}

// portsLike returns the ports with the name and the protocol of a policy's port.
func (p *Pod) portsLike(named Port) []NamedPort {
	return portsWhere(p.portsNamed(named.Name), func(port NamedPort) int {
		return cmp.Compare(port.Protocol, named.Protocol)
	})
}

// portNumbers returns the sorted numbers of a named port.
func (p *Pod) portNumbers(named Port) (numbers []uint16) {
	for _, port := range p.portsLike(named) {
		if port.Number != 0 {
			numbers = append(numbers, port.Number)
		}
	}
	return slices.Compact(numbers)
}

// mostPortsPerName returns how many ports share the pod's most frequent name, and 1 if it has none.
func (p *Pod) mostPortsPerName() int {
	most := 1
	for i := 1; i < len(p.sortedPorts); i++ {
		if p.sortedPorts[i].Name == p.sortedPorts[i-most].Name {
			most++
		}
	}
	return most
}

// appendPorts appends bytes that are equal only for pods with equal ports.
func (p *Pod) appendPorts(key []byte) []byte {
	for _, port := range p.sortedPorts {
		key = binary.AppendUvarint(key, uint64(len(port.Name)))
		key = append(key, port.Name...)
		key = append(key, byte(port.Protocol))
		key = binary.BigEndian.AppendUint16(key, port.Number)
	}
	return key
}

// manyNumbers limits a pod's ports with the same name: at this many, cluster policies treat their numbers as unknown.
// Otherwise a pod's author could use up the budget of the cluster policies.
const manyNumbers = 9

// resolvesPort reports whether cluster policies can resolve a port name for this pod. p may be nil.
func (p *Pod) resolvesPort(name string) bool {
	return p != nil && len(p.portsNamed(name)) < manyNumbers
}
