package agent

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"

	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/doctor"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/reconcile"
)

// secondary is the role of an agent beside the cluster's pod network. It adds nothing to the backend, the plugins and
// the features, and has no opinion on the rest of the host.
type secondary struct{ *agent }

var _ role = secondary{}

func (secondary) ownTargets() (all, essential []reconcile.Target)     { return nil, nil }
func (secondary) ownFeatures(context.Context) (first, last []Feature) { return nil, nil }
func (secondary) ownParts() map[string]func(context.Context) error    { return nil }
func (s secondary) trackedBackend(context.Context) overlay.Backend    { return s.backend }
func (secondary) confirm() error                                      { return nil }

func (s secondary) want(context.Context) { s.mtu, s.notReady = s.podMTU() }

func (s secondary) attaches(overlay.Peer) bool {
	plugins := slices.Collect(maps.Keys(s.opts.Plugins))
	return s.files.HasPlugins(plugins) && host.DeviceGone(s.description.Device) == ""
}

func (s secondary) hostFindings(_ context.Context, facts status.Facts) reconcile.Findings {
	blockers := status.WithLevel(reconcile.Blocker, facts.Failures()...)
	return slices.Concat(call(s.description.Findings), s.targetFailures(facts), blockers)
}

func (s secondary) check(_ context.Context, d *doctor.Doctor, plan reconcile.Plan) {
	d.Fail("nodes", s.notReady...)
	d.Targets(plan, s.obstacles())
	d.Fail("tunnel", call(s.description.Findings)...)
	d.Fail("options", s.skippedHooks()...)
	d.Note("options", s.plannedNotes()...)
	if s.filter != nil {
		d.Firewall(s.firewall())
	}
}

// noBackend takes the place of the backend that a secondary agent may lack. It is incremental, so that a change of one
// node doesn't make the tracker sort all of them.
type noBackend struct{}

var _ overlay.IncrementalBackend = noBackend{}

func (noBackend) Name() string                        { return "none" }
func (noBackend) Describe() overlay.Description       { return overlay.Description{} }
func (noBackend) Overhead() int                       { return 0 }
func (noBackend) Targets() []reconcile.Target         { return nil }
func (noBackend) SetTopology(overlay.Topology) error  { return nil }
func (noBackend) ChangePeers(overlay.Change) error    { return nil }
func (noBackend) AcceptsChanges(overlay.Backend) bool { return true }
func (noBackend) Cleanup(context.Context) error       { return nil }

func (noBackend) Watch(ctx context.Context, _ func(...reconcile.Target)) error {
	<-ctx.Done()
	return nil
}

// backend returns Config.Backend, or else noBackend.
func (o *options) backend() overlay.Backend {
	if o.Backend == nil {
		return noBackend{}
	}
	return o.Backend
}

// validateRole refuses the settings with which a secondary agent would do nothing, or disturb the pod network.
func (o *options) validateRole() error {
	if o.Secondary != o.files.Secondary {
		return errors.New("Config.Secondary: cannot change after the flags are defined; set it in the program's Config")
	}
	if !o.Secondary {
		return nil
	}

	const ownName = "give the program or its network a name of its own, such as mynet"
	if reason := names.Identifier(o.Network); reason != "" {
		return cli.Invalid("Config.Network", o.Network, reason, ownName)
	}
	if o.Network == referenceNetwork {
		return cli.Invalid("Config.Network", o.Network, "is the network of cnikit-agent", ownName)
	}
	for _, name := range slices.Sorted(maps.Keys(o.Plugins)) {
		if conflist.IsStandard(name) || name == conflist.LoopbackType {
			return cli.Invalid("Config.Plugins", name, "is a plugin of the pod network", "remove it, or give it another name")
		}
	}

	refuse := func(setting string) error {
		return fmt.Errorf("%s: only the cluster's pod network can have that; remove it, or clear Config.Secondary", setting)
	}
	switch {
	case !reflect.ValueOf(o.Conflist).IsZero():
		return refuse("Config.Conflist")
	case o.Serve != Services{}:
		return refuse("a service for plugins in Config.Serve")
	case len(o.PodAnnotations) > 0:
		return refuse("Config.PodAnnotations")
	case len(o.Filter.KeepSource) > 0, o.Filter.TranslateSources:
		return refuse("NAT in Config.Filter")
	case o.backend().Describe().TunnelAddresses:
		return refuse("the backend " + o.Backend.Name() + ", which needs Pod CIDRs")
	}
	return nil
}
