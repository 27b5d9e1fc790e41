package nft

import (
	"encoding/binary"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// These are constants of linux/netfilter/nf_tables.h that x/sys lacks.
const (
	flowtableName  = 2 // NFTA_FLOWTABLE_NAME
	flowtableHook  = 3
	flowtableFlags = 7

	flowtableHookNumber   = 1 // NFTA_FLOWTABLE_HOOK_NUM
	flowtableHookPriority = 2
	flowtableHookDevices  = 3

	deviceName       = 1 // NFTA_DEVICE_NAME
	flowtableCounter = 2 // NFT_FLOWTABLE_COUNTER
	offloadFlowtable = 1 // NFTA_FLOW_TABLE_NAME
)

// maxDevices is the kernel's limit for the devices in one request.
const maxDevices = 255

// A Flowtable forwards the packets of offloaded connections from the ingress hook of its devices. It updates the
// conntrack counters. The zero value stands for a flowtable that is missing, or does not update them.
type Flowtable struct {
	Name     string
	Priority int32
	Devices  []string // sorted; at most 255 can be written
}

// Offload adds the connection to a flowtable. The rule ends here if the kernel refuses the connection.
func Offload(flowtable string) Expr {
	return expr("flow_offload", nlmsg.Text(offloadFlowtable, flowtable))
}

// OneIn matches a random packet in n, which is a power of two.
func OneIn(n uint32) Expr {
	return masked(origin{name: "meta", key: unix.NFT_META_PRANDOM}, binary.BigEndian.AppendUint32(nil, n-1), 0, 0, 0, 0)
}

// ExpiresAfter matches a tracked connection with at least this time left, and less than twice as much. The
// milliseconds are a power of two.
func ExpiresAfter(milliseconds uint32) Expr {
	return masked(origin{name: "ct", key: unix.NFT_CT_EXPIRATION},
		binary.NativeEndian.AppendUint32(nil, -milliseconds), binary.NativeEndian.AppendUint32(nil, milliseconds)...)
}

// LacksTCPFlags matches a segment without any of the flags. A rule must check [Protocol] first.
func LacksTCPFlags(flags byte) Expr {
	tcpFlags := origin{name: "payload", key: unix.NFT_PAYLOAD_TRANSPORT_HEADER, offset: 13, size: 1}
	return masked(tcpFlags, []byte{flags}, 0)
}

func masked(from origin, bits []byte, value ...byte) Expr {
	return slices.Concat(from.load(register), mask(register, bits), compare(unix.NFT_CMP_EQ, value))
}

// ReadWithFlowtable is [Conn.Read] for a table with a flowtable.
func (c *Conn) ReadWithFlowtable(name string) (t Table, f Flowtable, err error) {
	// The kernel fits a long list of devices only into a dump, and only on a socket that has received before.
	if t, err = c.Read(); err != nil || !t.Active {
		return t, f, err
	}

	listed, err := c.List(unix.NFT_MSG_GETFLOWTABLE)
	for _, o := range listed {
		if o.Get(unix.NFTA_TABLE_NAME).Text() != c.Name || o.Get(flowtableName).Text() != name ||
			o.Get(flowtableFlags).Number() != flowtableCounter {
			continue
		}

		f = Flowtable{Name: name, Priority: int32(o.Get(flowtableHook, flowtableHookPriority).Number())}
		for _, device := range o.Get(flowtableHook, flowtableHookDevices).All() {
			f.Devices = append(f.Devices, device.Text())
		}
		slices.Sort(f.Devices)
	}
	return t, f, err
}

// UpdateWithFlowtable reads the table, and writes the difference in one transaction, like [Conn.Update]. Offloaded
// connections stay, unless the table has to be replaced. The error for a missing device matches [unix.ENOENT].
func (c *Conn) UpdateWithFlowtable(to Table, want Flowtable) error {
	from, have, err := c.ReadWithFlowtable(want.Name)
	if err != nil {
		return err
	}

	b := c.Batch()
	if !from.canUpdateTo(to) || have.Name != want.Name || have.Priority != want.Priority {
		b.Declare(Table{}) // so that the table exists for the deletion
		b.DeleteTable()
		b.declareFlowtable(want)
		b.Declare(to)
		return b.Commit()
	}

	for removed := range slices.Chunk(without(have.Devices, want.Devices), maxDevices) {
		b.flowtable(unix.NFT_MSG_DELFLOWTABLE, 0, want, removed)
	}
	if added := without(want.Devices, have.Devices); len(added) > 0 {
		b.flowtable(unix.NFT_MSG_NEWFLOWTABLE, unix.NLM_F_CREATE, want, added)
	}

	b.create(from, to)
	b.fill(from, to)
	b.prune(from, to)
	return b.Commit()
}

// TryWithFlowtable is [Conn.Try] for a table with a flowtable.
func (c *Conn) TryWithFlowtable(content Table, name string) error {
	return c.try(content, func(b *Batch) { b.declareFlowtable(Flowtable{Name: name}) })
}

func (b *Batch) declareFlowtable(f Flowtable) {
	b.Declare(Table{})
	b.flowtable(unix.NFT_MSG_NEWFLOWTABLE, unix.NLM_F_CREATE, f, f.Devices)
}

// flowtable adds a request for some devices of a flowtable.
func (b *Batch) flowtable(kind, flags uint16, f Flowtable, devices []string) {
	var list []byte
	for _, name := range devices {
		list = append(list, nlmsg.Text(deviceName, name)...)
	}
	if list != nil {
		list = nlmsg.Nest(flowtableHookDevices, list)
	}

	b.add(kind, flags, nlmsg.Text(flowtableName, f.Name), nlmsg.Number(flowtableFlags, flowtableCounter),
		nlmsg.Nest(flowtableHook, nlmsg.Number(flowtableHookNumber, unix.NF_NETDEV_INGRESS),
			nlmsg.Number(flowtableHookPriority, uint32(f.Priority)), list))
}

func without(names, others []string) []string {
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool { return slices.Contains(others, name) })
}
