package pair

import (
	"bufio"
	"context"
	"errors"
	"net"
	"os"
	"strings"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/advice"
	"github.com/cnikit/cnikit/internal/wait"
)

// A node without pods may have been reset, and have joined again with other Pod CIDRs. That leaves the conflist and the
// agent's report in place, so the first pod needs a running agent to confirm them. If the node lacks br_netfilter, that
// agent may also have moved the network from the bridge to ptp, whose pods could not reach a pod on the bridge.

// agentPatience is how long the first pod waits. It covers a start of the agent, because some runtimes never retry.
const agentPatience = 5 * time.Second

// reportPause is the time between two reads of the report.
const reportPause = 50 * time.Millisecond

// awaitReady is [Attachment.CheckReady] for an ADD.
func (a *Attachment) awaitReady(ctx context.Context) error {
	r, err := a.awaitReport(ctx)
	if err != nil {
		return err
	}
	return a.checkSubnets(ctx, r)
}

// awaitReport returns a ready report that this ADD can trust.
func (a *Attachment) awaitReport(ctx context.Context) (report, error) {
	r, err := a.readyReport()
	if err := a.checkPlugin(r); err != nil {
		return report{}, err
	}

	reported := err == nil
	if reported && r.isConfirmed() {
		return r, nil
	}
	if a.ReadyFile == "" || a.hasPods() {
		return r, err
	}

	ctx, cancel := context.WithTimeout(ctx, agentPatience)
	defer cancel()

	for wait.Sleep(ctx, reportPause) {
		// The agent writes a new conflist before its report. This ADD may have the new one, or still the old.
		var newer report
		newer, err = a.readyReport()
		if err := a.checkPlugin(newer); err != nil {
			return report{}, err
		}

		nothingToCompare := !reported && newer.PodCIDRs == nil
		if err == nil && (nothingToCompare || newer.describes(a.raw)) {
			r, reported = newer, true
		}

		if reported && r.isConfirmed() {
			return r, nil
		}
	}

	if err != nil {
		return report{}, err
	}
	return report{}, errors.New("the first pod on a node waits for the node agent to confirm the node's Pod CIDRs; " +
		"if this lasts, check that the agent runs on this node, and read its log; " + advice.Uninstalled)
}

// ConfirmBridge asks the agent again at the end of an ADD, on a node without br_netfilter. An agent that has started
// meanwhile may have found no pod, and chosen ptp. Any later agent sees this pod, because its link is up now.
func (a *Attachment) ConfirmBridge(ctx context.Context) error {
	if !a.AddNeedsReady || a.ReadyFile == "" {
		return nil
	}
	if _, err := a.Node.Sysctl("net/bridge/bridge-nf-call-iptables"); err == nil {
		return nil
	}

	if err := a.awaitReady(ctx); err != nil {
		return cni.Errorf(cni.CodeTryAgain, "%w", err)
	}
	return nil
}

// isConfirmed reports whether a running agent stands behind the report. One that names no socket needs no agent.
func (r report) isConfirmed() bool {
	if r.ConfirmSocket == "" {
		return true
	}

	conn, err := net.DialUnix("unixgram", nil, &net.UnixAddr{Name: r.ConfirmSocket})
	if err != nil {
		return !errors.Is(err, syscall.ECONNREFUSED) // a denial by SELinux, for instance, must not stop all pods
	}
	_ = conn.Close()
	return true
}

// hasPods reports whether another pod of the network runs on the node; if in doubt, one does. It reads the names of
// links from procfs and stops at the first pod, because a netlink dump takes milliseconds on a full node.
func (a *Attachment) hasPods() bool {
	links, err := os.Open("/proc/thread-self/net/dev")
	if err != nil {
		return true
	}
	defer links.Close() //nolint:errcheck // nothing was written

	lines := bufio.NewScanner(links)
	for lines.Scan() {
		name, _, _ := strings.Cut(strings.TrimSpace(lines.Text()), ":")
		if strings.HasPrefix(name, "veth") && name != a.Host.Name() && a.leadsToPod(name) {
			return true
		}
	}
	return lines.Err() != nil
}

// leadsToPod reports whether a link belongs to a running pod of the network. The bridge's ports count even without our
// alias, which flannel's pods lack during a migration.
func (a *Attachment) leadsToPod(name string) bool {
	link, err := a.Node.Link(name)
	if err != nil || !link.Carrier {
		return false
	}
	if owner, ok := netif.ParseOwner(link.Alias); ok {
		return owner.Network == a.Owner.Network
	}
	if link.Master == 0 {
		return false
	}

	bridge, err := a.Node.LinkByIndex(link.Master)
	return err == nil && bridge.Name == a.Bridge
}
