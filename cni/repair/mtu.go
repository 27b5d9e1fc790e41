package repair

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/cnikit/cnikit/cni/internal/pair"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/reconcile"
)

// newPodMTU returns the target that gives running pods the MTU of the conflist. A bridge drops a
// packet that is too large for a port without an ICMP error, so all pods of a node must have the
// same MTU. The only key is the name of the bridge, or of a network without one.
func newPodMTU(store mtuStore) *reconcile.Table[string, mtuRange] {
	return reconcile.NewTable("MTU of pods", store, reconcile.TableOptions[string, mtuRange]{
		Phase: phase,
		Equal: func(desired, observed mtuRange) bool {
			if observed.wanted { // both ranges are desired ones
				return desired == observed
			}
			same := observed.min == desired.min && observed.max == desired.max
			return same || desired.max == 0 || observed.max == 0
		},
	})
}

// An mtuRange has the smallest and largest MTU of the pods. It is zero if there are no pods, or if any MTU will do.
type mtuRange struct {
	min, max int
	wanted   bool // the range is desired, not observed
}

func (r mtuRange) String() string {
	if r.min == r.max {
		return fmt.Sprint("mtu ", r.max)
	}
	return fmt.Sprintf("mtu %d to %d", r.min, r.max)
}

// mtuStore reads and changes the MTUs in the kernel.
type mtuStore struct {
	bridge, network string
	marked          *atomic.Bool // the conflist's plugin sets an alias on its ports
	namePods        func(host *netif.Namespace, links []string) string
}

// Observe implements [reconcile.Store].
func (s mtuStore) Observe(ctx context.Context) (map[string]mtuRange, error) {
	host, err := netif.Current()
	if err != nil {
		return nil, err
	}
	defer host.Close()

	pods, err := s.podLinks(ctx, host)
	var has mtuRange
	for i, pod := range pods {
		if i == 0 {
			has.min = pod.MTU
		}
		has.min, has.max = min(has.min, pod.MTU), max(has.max, pod.MTU)
	}
	return map[string]mtuRange{cmp.Or(s.bridge, s.network): has}, err
}

// podLinks returns the host-side links of the network's pods, except for unfinished ADDs.
func (s mtuStore) podLinks(ctx context.Context, host *netif.Namespace) (pods []netif.Link, _ error) {
	links, err := host.Snapshot(ctx)
	if err != nil {
		return nil, err
	}

	bridge := netif.Link{Index: -1} // not 0, which is the Master of a link without a bridge
	peers := make(map[int]int, len(links))
	for _, link := range links {
		if link.Name == s.bridge && link.Kind == "bridge" {
			bridge = link
		}
		peers[link.Index] = link.Peer
	}

	pods = make([]netif.Link, 0, len(links))
	for _, link := range links {
		if !link.Paired() || !s.isPod(link, bridge) {
			continue
		}

		attached, local := link.Up, false
		if !attached {
			attached, err = host.HadCarrier(link.Name)
		}
		if err == nil && peers[link.Peer] == link.Index { // a pair with both ends on the host may have the alias, too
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

// isPod reports whether a link has the network's alias. Other bridge plugins set no alias, so a port without one counts
// if its name starts with "veth" and such a plugin created the bridge or uses it.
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

	pods, err := s.podLinks(uncached(ctx), host)
	var left []string
	for _, pod := range pods {
		if pod.MTU != want.max && want.max != 0 {
			left = append(left, pod.Name)
		}
	}
	wrong := left

	// Runtimes bind-mount the pods' namespaces. A container with hostPID reaches the mounts through PID 1.
	patterns := []string{"/run/netns/*", "/var/run/netns/*", "/proc/1/root/run/netns/*", "/proc/[0-9]*/ns/net"}
	for _, pattern := range patterns {
		if len(left) == 0 {
			break
		}
		paths, _ := filepath.Glob(pattern) // the patterns are valid
		var failed error
		left, failed = host.ResizePairs(want.max, left, paths)
		err = errors.Join(err, failed)
	}

	if errors.Is(err, fs.ErrPermission) { // one message instead of one for each pod
		return fmt.Errorf("%w: %w", fs.ErrPermission, reconcile.Finding{
			Message: fmt.Sprintf("the network's MTU is now %d, but the agent cannot enter these pods to change theirs: %s",
				want.max, s.namePods(host, wrong)),
			Fix: "recreate them, or give the agent CAP_SYS_ADMIN " + namespacesHint,
		})
	}
	if len(left) > 0 {
		err = errors.Join(err, reconcile.Finding{
			Message: fmt.Sprintf("the network's MTU is now %d, but these pods keep theirs, because their network namespaces "+
				"are not visible to the agent: %s", want.max, s.namePods(host, left)),
			Fix: "recreate them, or restart the agent's pod if it has CAP_SYS_ADMIN, " +
				"or give it that capability and /var/run/netns with mount propagation " + namespacesHint,
		})
	}
	return err
}

const namespacesHint = "(for cnikit, set the Helm value namespaces: true, or add that kustomize component)"

// maxNamedPods limits the length of a message.
const maxNamedPods = 20

// namePods lists the pods behind links in the terms of "kubectl get pods -o wide".
func (k *Keeper) namePods(host *netif.Namespace, links []string) string {
	var known map[string]string
	if k.PodNames != nil {
		known = k.PodNames()
	}

	var names []string
	for _, link := range links[:min(len(links), maxNamedPods)] {
		fallback := "the pod at " + link
		if addrs, _ := host.PeerAddresses(link); len(addrs) > 0 { // the pod may have been deleted
			fallback = addrs[0].String()
		}
		names = append(names, cmp.Or(known[link], fallback))
	}
	slices.Sort(names)

	if rest := len(links) - len(names); rest > 0 {
		names = append(names, fmt.Sprintf("and %d more", rest))
	}
	return strings.Join(names, ", ")
}

// Delete implements [reconcile.Store]. The key is always desired.
func (s mtuStore) Delete(context.Context, string, mtuRange) error { return nil }
