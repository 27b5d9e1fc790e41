package overlaytest

import (
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nft"
)

func checkWatch(w *network) {
	a, _ := w.pair()
	w.mustEndWithContext(a.agent.watching)
}

// checkRestart checks that a restarted agent adopts correct kernel state without a single write.
func checkRestart(w *network) {
	a, b := w.pair()
	w.stop(a)
	before := a.state()
	monitor, err := a.ns.Monitor()
	w.must(err, "watch the node")
	defer monitor.Close()

	a.agent = newAgent(a, w.newBackend)
	a.agent.mustNotPlanWrites("before the first topology")
	a.agent.run()
	w.settle()
	w.mustConnect(a, b)
	a.agent.halt()

	changes, err := monitor.Changes()
	w.must(err, "watch the node")
	// The kernel announces the carrier of a new link up to a second late; the state shows requested changes.
	changes = slices.DeleteFunc(changes, func(c cnitest.Change) bool {
		return strings.HasPrefix(c.What, "new link") || isIPv6Autoconf(c.What)
	})
	if writes := a.agent.writes.Load(); writes > 0 || len(changes) > 0 {
		w.Fatalf("the engine wrote %d keys, and the kernel announced %v", writes, changes)
	}
	w.must(a.differs(before), "keep the state")
}

func checkRestartAfterLeave(w *network) {
	a, b := w.pair()
	before := a.steadyState()
	c := w.node()
	w.join(c)

	w.stop(a)
	w.leave(c)
	w.start(a)
	w.settle()

	w.eventually("return to the state before node-c joined", func() error { return a.differs(before) })
	w.mustConnect(a, b)
}

// idleNode returns a new node whose backend has a topology with a peer, and the node's state before that topology. Its
// engine does not run.
func (w *network) idleNode() (*node, cnitest.State) {
	w.Helper()
	a, b := w.node(), w.node()
	w.join(b)

	a.agent = newAgent(a, w.newBackend)
	bare := a.state()
	a.agent.deliver(a.topology(append(w.list(), a.listing())))
	return a, bare
}

func checkPlan(w *network) {
	a, bare := w.idleNode()
	a.agent.plan()
	w.must(a.differs(bare), "keep the state during SetTopology and Observe")
}

// checkForeignState checks that the kernel state of other programs survives the backend's start, the removal of a
// peer, and Cleanup.
func checkForeignState(w *network) {
	a, b := w.node(), w.node()
	bare := a.state()
	w.addForeignState(a)
	foreign := slices.DeleteFunc(a.state(), func(line string) bool { return slices.Contains(bare, line) })

	stays := func(step string) {
		w.Helper()
		current := a.state()
		lost := slices.DeleteFunc(slices.Clone(foreign), func(line string) bool { return slices.Contains(current, line) })
		if len(lost) > 0 {
			w.Fatalf("%s removed or changed state of other programs:\n%v", step, lost)
		}
	}

	w.join(a, b)
	stays("the start")
	w.mustConnect(a, b)

	w.leave(b)
	stays("the removal of a peer")

	a.agent.halt()
	a.agent.cleanup("Cleanup")
	stays("Cleanup")
}

// addForeignState adds objects that resemble the objects of a backend.
func (w *network) addForeignState(n *node) {
	const step = "add foreign state"
	attrs := netlink.NewLinkAttrs()
	attrs.Name = "other0"
	links := []netlink.Link{&netlink.Bridge{LinkAttrs: attrs}}
	if cnitest.Supports("vxlan") == nil {
		attrs.Name = "other1"
		links = append(links, &netlink.Vxlan{LinkAttrs: attrs, VxlanId: 987654, Port: 47890})
	}
	for _, link := range links {
		w.must(n.conn.AddLink(link), step)
	}

	index := n.link(n.host.Uplink).Attrs().Index
	for _, f := range w.families {
		n.addAddress("other0", f.prefix("198.51.100.%d/24", "2001:db8:1::%d/64", 1))
		router, peer := f.address(spare).Addr().AsSlice(), f.address(2).Addr().AsSlice()
		mac := net.HardwareAddr{2, 0, 0, 0, 0, spare}
		w.must(n.conn.SetNeighbor(&netlink.Neigh{LinkIndex: index, IP: router, HardwareAddr: mac}), step)
		w.must(n.conn.AddRoute(&netlink.Route{Gw: router, Protocol: unix.RTPROT_DHCP}), step)
		w.must(n.conn.AddRoute(&netlink.Route{Dst: inet.IPNet(f.podCIDR(spare)), Gw: peer}), step)
		w.must(n.conn.AddRoute(&netlink.Route{Dst: inet.IPNet(f.podCIDR(2)), Gw: router, Table: spare}), step)
	}

	if err := addForeignTable(n); !errors.Is(err, errors.ErrUnsupported) {
		w.must(err, step)
	}
}

func addForeignTable(n *node) error {
	table, err := nft.Open(n.conn.NS(), unix.NFPROTO_INET, "other")
	if err != nil {
		return err
	}
	defer table.Close()
	return table.Update(nft.Table{}, nft.Table{Active: true})
}

// installedNode returns a node whose agent has converged and halted, and the node's state before the agent ran.
func (w *network) installedNode() (*node, cnitest.State) {
	w.Helper()
	a, b := w.node(), w.node()
	bare := a.state()
	w.join(a, b)
	a.agent.halt()
	return a, bare
}

func checkCleanup(w *network) {
	a, bare := w.installedNode()
	a.agent.cleanup("Cleanup")
	w.must(a.differs(bare), "return to the state before the backend")
}

// checkCleanupInNewProcess calls Cleanup without a topology, as the uninstall command does.
func checkCleanupInNewProcess(w *network) {
	a, bare := w.installedNode()
	a.agent.close()
	newAgent(a, w.newBackend).cleanup("Cleanup without a topology")
	w.must(a.differs(bare), "return to the state before the backend")
}

func checkCleanupOfNothing(w *network) {
	a, _ := w.installedNode()
	for i := range 2 {
		a.agent.cleanup(fmt.Sprintf("call %d of Cleanup", i+1))
	}

	a.agent.close()
	newAgent(a, w.newBackend).cleanup("Cleanup in a new process, after Cleanup")
	newAgent(w.node(), w.newBackend).cleanup("Cleanup on a fresh node")
}
