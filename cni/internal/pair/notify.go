package pair

import (
	"cmp"
	"context"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/internal/ordered"
	"github.com/cnikit/cnikit/internal/wait"
)

// noticesType is the plugin that reports pods to the node agent. It needs only the link and the IPs, and spends most of
// its time waiting for the agent.
const noticesType = "cnikit-notices"

// notifier returns the plugin of the key "notify" as a delegate, with prev as its prevResult
// unless prev is nil.
type notifier func(ctx context.Context, prev *cni.Result) *cni.Delegate

// newNotifier returns nil for an empty type.
func newNotifier[C any](r *cni.Request[C], plugin string) notifier {
	if plugin == "" {
		return nil
	}

	return func(ctx context.Context, prev *cni.Result) *cni.Delegate {
		memo := document.MemoOf(ctx)
		config, _ := memo.Parse(r.RawConfig) // decoded before
		// Old versions do not have a prevResult, or lack parts of it.
		current := memo.Encode(config.With("cniVersion", ordered.Quote("1.1.0")))
		return r.DelegateWith(plugin, cni.DelegateOptions{Config: current, PrevResult: prev})
	}
}

// run runs a command other than ADD, if the plugin is configured.
func (n notifier) run(ctx context.Context, command func(*cni.Delegate, context.Context) error) error {
	if n == nil {
		return nil
	}
	return command(n(ctx, nil), ctx)
}

// Prepare does all that must precede the first packet, so that the caller can set the node's end up afterwards. It adds
// the rules, runs the plugin's own configure, tells the plugin of the key "notify", and waits until the leases are on
// disk.
//
// configure may run on another goroutine, so it must not register undo steps. Deleting the link must undo it.
func (a *Attachment) Prepare(ctx context.Context, configure func() error) error {
	if err := a.addRules(ctx); err != nil {
		return err
	}
	if err := a.configureAndNotify(ctx, configure); err != nil {
		return err
	}
	return a.leaseSyncs.Wait()
}

// configureAndNotify configures the attachment while the node agent works on its notice. Any other notified plugin may
// look into the container, so it gets the ADD afterwards.
func (a *Attachment) configureAndNotify(ctx context.Context, configure func() error) error {
	if a.Notify != noticesType {
		if err := configure(); err != nil {
			return err
		}
		return a.sendNotice(ctx)
	}

	configured := wait.Start(func() error { return a.Node.Do(configure) })
	defer configured() //nolint:errcheck // after a panic, the undo steps must not overlap with it

	err := a.sendNotice(ctx)
	return cmp.Or(configured(), err)
}

// SwitchOn sets the node's end up before the container has addresses. The plugin of the key "notify" accepts the
// attachment first, so that its hooks and rules apply to the first packet.
func (a *Attachment) SwitchOn(ctx context.Context) error {
	if err := a.sendNotice(ctx); err != nil {
		return err
	}
	return a.Host.SetUp()
}

// sendNotice sends the ADD to the plugin of the key "notify", if there is one.
func (a *Attachment) sendNotice(ctx context.Context) error {
	if a.notify == nil {
		return nil
	}

	result, err := a.Result(a.Host)
	if err != nil {
		return err
	}
	if _, err := a.notify(ctx, result).Add(ctx); err != nil {
		return err
	}

	// Undo steps run in reverse, so the link goes before that plugin's DEL, and its rules cover the last packet too.
	a.Undo("delete the link", func(_ context.Context, node *netif.Namespace) error {
		return node.Named(a.HostName()).Delete()
	})
	return nil
}
