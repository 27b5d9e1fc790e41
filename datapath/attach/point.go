package attach

import (
	"errors"
	"fmt"

	"github.com/cilium/ebpf"
)

// Point is a hook point: a value of [TCX], [Netkit], [Clsact], [XDP], [Cgroup] or [TailCall].
//
// An interface is identified by its network namespace and its index, whichever path leads to the namespace.
//
// Each kind has a Takeover field: the ID of a foreign program that the new program replaces atomically. The field has
// no effect if that program is not at the point. A failed activation restores the foreign program; after a successful
// one, the place belongs to the attachment. A takeover brings no maps: to keep the foreign program's, pass them to
// [Attachment.ApplyWith].
type Point interface {
	fmt.Stringer
	takeover() ebpf.ProgramID
}

// Points maps each hook point to the name of its program in the collection.
type Points map[Point]string

// ErrGone means that an interface, namespace, cgroup or array does not exist, or that another tool detached
// the program.
var ErrGone = errors.New("the hook point is gone")

// ErrTaken means that a foreign program occupies the hook point.
var ErrTaken = errors.New("the hook point is in use by another program")

// PointError is an error at a hook point.
type PointError struct {
	Point Point
	Err   error
}

func (e *PointError) Error() string { return fmt.Sprintf("%v: %v", e.Point, e.Err) }

// Unwrap returns Err.
func (e *PointError) Unwrap() error { return e.Err }

// TCX is a place in the list of TC programs of an interface (Linux 6.6). If a program returns TCX_NEXT (-1), the next
// program runs; any other verdict ends the run. By default the new program is the last.
type TCX struct {
	Interface int    // ifindex
	NetNS     string // path of the interface's network namespace; default: the calling thread's
	Egress    bool   // packets that leave by the interface; default: packets that it receives

	// Before and After name the program before or after which the new program runs, such as Cilium's
	// "cil_from_netdev". Only the first 15 characters count, because the kernel keeps no more. "*" means all
	// programs; for After, those present at the first attach. Set at most one of the two fields.
	Before, After string

	Takeover ebpf.ProgramID // see [Point]
}

func (t TCX) String() string {
	return fmt.Sprintf("TCX %s of %s%s",
		direction(t.Egress), deviceName(t.Interface, t.NetNS), position(t.Before, t.After))
}

// Netkit is a place in the list of programs of a netkit device (Linux 6.7). The programs get the packets that one end
// of the pair sends. Verdicts and order are as in [TCX].
type Netkit struct {
	Interface     int    // index of the primary end
	NetNS         string // path of its network namespace; default: the calling thread's
	Peer          bool   // packets that the peer end sends; default: packets that the primary end sends
	Before, After string
	Takeover      ebpf.ProgramID // see [Point]
}

func (n Netkit) String() string {
	return fmt.Sprintf("netkit %s of %s%s", n.end(), deviceName(n.Interface, n.NetNS), position(n.Before, n.After))
}

func (n Netkit) end() string {
	if n.Peer {
		return "peer"
	}
	return "primary"
}

// Clsact is a place among the TC filters of an interface, for kernels without [TCX]. The kernel runs the filters of
// chain 0 by priority. If a filter returns TC_ACT_UNSPEC (-1), the next filter runs.
//
// The clsact qdisc is added if it is missing, and never removed, because other tools may add filters at any time. It
// cannot coexist with the ingress qdisc, which the bandwidth CNI plugin adds.
type Clsact struct {
	Interface int // ifindex
	// path of its network namespace, which must last as long as the namespace; default: the calling thread's
	NetNS    string
	Egress   bool           // packets that leave by the interface; default: packets that it receives
	Priority uint16         // lower runs first; default: 1
	Handle   uint32         // identifies the filter within its priority; default: 1
	Takeover ebpf.ProgramID // see [Point]
}

func (c Clsact) String() string {
	return fmt.Sprintf("clsact %s of %s, priority %d handle %d",
		direction(c.Egress), deviceName(c.Interface, c.NetNS), max(c.Priority, 1), max(c.Handle, 1))
}

// XDP is the place for the single XDP program of an interface.
type XDP struct {
	Interface int    // ifindex
	NetNS     string // path of the interface's network namespace; default: the calling thread's

	// Generic runs the program in the kernel's network stack and not in the driver, which is slower but works with
	// any driver. By default this happens only if the driver does not support XDP. A program that replaces another
	// keeps its mode, because the kernel cannot change the mode without a gap.
	Generic bool

	Takeover ebpf.ProgramID // see [Point]
}

func (x XDP) String() string { return "XDP of " + deviceName(x.Interface, x.NetNS) }

// Cgroup is a place among the programs of a cgroup. They apply to the sockets of the cgroup and its descendants. The
// kernel runs all of them, the new program last, and each can deny.
type Cgroup struct {
	Path     string          // directory in a cgroup2 file system
	Type     ebpf.AttachType // such as [ebpf.AttachCGroupInet4Connect]
	Takeover ebpf.ProgramID  // see [Point]
}

func (c Cgroup) String() string { return fmt.Sprintf("%v of cgroup %s", c.Type, c.Path) }

// TailCall is an entry of a PROG_ARRAY that outlives generations, such as an array with a policy program for each
// endpoint. The program must not have slots: name it in Options.TailCalled of package datapath.
type TailCall struct {
	Array    string // path at which the array is pinned
	Index    uint32
	Takeover ebpf.ProgramID // see [Point]
}

func (t TailCall) String() string { return fmt.Sprintf("entry %d of array %s", t.Index, t.Array) }

func (t TCX) takeover() ebpf.ProgramID      { return t.Takeover }
func (n Netkit) takeover() ebpf.ProgramID   { return n.Takeover }
func (c Clsact) takeover() ebpf.ProgramID   { return c.Takeover }
func (x XDP) takeover() ebpf.ProgramID      { return x.Takeover }
func (c Cgroup) takeover() ebpf.ProgramID   { return c.Takeover }
func (t TailCall) takeover() ebpf.ProgramID { return t.Takeover }

// Program is a program that is attached to a hook point.
type Program struct {
	ID   ebpf.ProgramID
	Name string // in the kernel: at most 15 characters
}

func direction(egress bool) string {
	if egress {
		return "egress"
	}
	return "ingress"
}

func deviceName(index int, netns string) string {
	if netns == "" {
		return fmt.Sprintf("interface %d", index)
	}
	return fmt.Sprintf("interface %d in %s", index, netns)
}

func position(before, after string) string {
	switch {
	case before != "":
		return " before " + before
	case after != "":
		return " after " + after
	}
	return ""
}
