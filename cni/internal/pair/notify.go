package pair

import (
	"context"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/ordered"
)

// notifier returns the plugin of the key "notify" as a delegate, with prev as its prevResult
// unless prev is nil.
type notifier func(prev *cni.Result) *cni.Delegate

// newNotifier returns nil for an empty type.
func newNotifier[C any](r *cni.Request[C], plugin string) notifier {
	if plugin == "" {
		return nil
	}
	config, _ := ordered.Parse(r.RawConfig) // decoded before
	// Old versions do not have a prevResult, or lack parts of it.
	current := config.With("cniVersion", ordered.Quote("1.1.0")).Encode()
	return func(prev *cni.Result) *cni.Delegate {
		return r.DelegateWith(plugin, cni.DelegateOptions{Config: current, PrevResult: prev})
	}
}

// run runs a command other than ADD, if the plugin is configured.
func (n notifier) run(ctx context.Context, command func(*cni.Delegate, context.Context) error) error {
	if n == nil {
		return nil
	}
	return command(n(nil), ctx)
}

// SwitchOn sets the node's end up, after the plugin of the key "notify" has accepted the
// attachment: the hooks and rules of that plugin apply to the first packet.
func (a *Attachment) SwitchOn(ctx context.Context) error {
	if err := a.Introduce(ctx); err != nil {
		return err
	}
	return a.Host.SetUp()
}

// Introduce is the part of [Attachment.SwitchOn] before the node's end is set up.
func (a *Attachment) Introduce(ctx context.Context) error {
	if a.notify == nil {
		return nil
	}
	result, err := a.Result(a.Host)
	if err != nil {
		return err
	}
	if _, err := a.notify(result).Add(ctx); err != nil {
		return err
	}
	// This step runs before the DEL of the plugin, so its rules apply to the last packet, too.
	a.Undo("cut the link", func(_ context.Context, node *netif.Namespace) error { return node.DeleteLink(a.HostName()) })
	return nil
}
