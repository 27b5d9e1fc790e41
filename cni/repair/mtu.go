package repair

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"strings"
	"sync/atomic"

	"github.com/cnikit/cnikit/cni/internal/pair"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/reconcile"
)

// newPodMTU returns the target that gives running pods the MTU of the conflist. A bridge drops a
// packet that is too large for a port without an ICMP error, so all pods of a node must have the
// same MTU. The only key is the name of the bridge, or of a network without one.
func newPodMTU(bridge, network string, marked *atomic.Bool) *reconcile.Table[string, mtuRange] {
	return reconcile.NewTable("MTU of pods", mtuStore{bridge, network, marked}, reconcile.TableOptions[string, mtuRange]{
		Phase: phase,
		Equal: func(desired, observed mtuRange) bool {
			return desired == observed || !observed.wanted && (desired.most == 0 || observed.most == 0 ||
				observed.least == desired.least && observed.most == desired.most)
		},
	})
}

// An mtuRange has the MTUs of the pods, or zeros without pods or if any MTU is right.
type mtuRange struct {
	least, most int
	wanted      bool // the range is desired, not observed
}

func (r mtuRange) String() string {
	if r.least == r.most {
		return fmt.Sprint("mtu ", r.most)
	}
	return fmt.Sprintf("mtu %d to %d", r.least, r.most)
}

// mtuStore reads and changes the MTUs in the kernel.
type mtuStore struct {
	bridge, network string
	marked          *atomic.Bool // the plugin of the conflist marks its ports
}

// Observe implements [reconcile.Store].
func (s mtuStore) Observe(ctx context.Context) (map[string]mtuRange, error) {
	host, err := netif.Current()
	if err != nil {
		return nil, err
	}
	defer host.Close()
	pods, err := s.pods(ctx, host)
	var has mtuRange
	for i, pod := range pods {
		if i == 0 {
			has.least = pod.MTU
		}
		has.least, has.most = min(has.least, pod.MTU), max(has.most, pod.MTU)
	}
	return map[string]mtuRange{cmp.Or(s.bridge, s.network): has}, err
}

// pods returns the host's ends of the pods of the network, except for unfinished ADDs.
func (s mtuStore) pods(ctx context.Context, host *netif.Namespace) (pods []netif.Link, _ error) {
	links, err := host.Snapshot(ctx)
	if err != nil {
		return nil, err
	}
	bridge, peers := netif.Link{Index: -1}, map[int]int{}
	for _, link := range links {
		if link.Name == s.bridge && link.Kind == "bridge" {
			bridge = link
		}
		peers[link.Index] = link.Peer
	}
	for _, link := range links {
		if !link.Paired() || !s.isPod(link, bridge) {
			continue
		}
		attached, local := link.Up, false
		if !attached {
			attached, err = host.HadCarrier(link.Name)
		}
		if err == nil && peers[link.Peer] == link.Index { // a plugin may mark a pair within the node, too
			local, err = host.LeadsTo(link.Name, host)
		}
		if err = unlessGone(host, link, err); err != nil {
			return nil, err
		}
		if attached && !local {
			pods = append(pods, link)
		}
	}
	return pods, nil
}

// isPod reports whether a pair has the mark of the network. Other bridge plugins do not mark their ports, so ports
// without a mark count if they have the usual name, and such a plugin made the bridge or uses it.
func (s mtuStore) isPod(link, bridge netif.Link) bool {
	if owner, marked := netif.ParseOwner(link.Alias); marked {
		// A port of another bridge has the MTU of another plugin, or of a former conflist.
		elsewhere := owner.Plugin == pair.Bridge && s.bridge != "" && link.Master != bridge.Index
		return owner.Network == s.network && !elsewhere
	}
	shared := !s.marked.Load() || !strings.HasPrefix(bridge.Alias, bridgeMark)
	return shared && link.Master == bridge.Index && link.Alias == "" && strings.HasPrefix(link.Name, "veth")
}

// Apply implements [reconcile.Store]. It waits while an ADD makes changes. The kernel gives the
// bridge the least MTU of its ports.
func (s mtuStore) Apply(ctx context.Context, _ string, want mtuRange, _ *mtuRange) error {
	host, release, err := lockHost(ctx)
	if err != nil {
		return err
	}
	defer release()
	pods, err := s.pods(afresh(ctx), host)
	var left []string
	for _, pod := range pods {
		if pod.MTU != want.most && want.most != 0 {
			left = append(left, pod.Name)
		}
	}
	wrong := len(left)

	// Runtimes mount the namespaces of pods. A container with the host's processes reaches them through process 1.
	patterns := []string{"/run/netns/*", "/var/run/netns/*", "/proc/1/root/run/netns/*", "/proc/[0-9]*/ns/net"}
	for _, pattern := range patterns {
		if len(left) == 0 {
			break
		}
		paths, _ := filepath.Glob(pattern) // the patterns are valid
		var failed error
		left, failed = host.ResizePairs(want.most, left, paths)
		err = errors.Join(err, failed)
	}

	if errors.Is(err, fs.ErrPermission) { // one message instead of one for each pod
		return fmt.Errorf("%d pods do not have the MTU %d, and the agent cannot enter their namespaces: %w; "+
			"create them again, or give the agent CAP_SYS_ADMIN (with cnikit's manifests: the value or component namespaces)",
			wrong, want.most, fs.ErrPermission)
	}
	if len(left) > 0 {
		err = errors.Join(err,
			fmt.Errorf("%d pods, such as the pod at %s, do not have the MTU %d, and their namespaces are not visible; "+
				"create them again, or restart the agent's pod if it has CAP_SYS_ADMIN, "+
				"or give it that capability and /var/run/netns with mount propagation "+
				"(with cnikit's manifests: the value or component namespaces)", len(left), left[0], want.most))
	}
	return err
}

// Delete implements [reconcile.Store]. The key is always desired.
func (s mtuStore) Delete(context.Context, string, mtuRange) error { return nil }
