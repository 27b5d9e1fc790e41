package repair

import (
	"context"
	"errors"
	"io/fs"
	"strings"
	"sync/atomic"
	"syscall"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/ptp"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/ordered"
	"github.com/cnikit/cnikit/reconcile"
)

// A statusCheck runs STATUS of our bridge or ptp in this process, so that the agent sees what the runtime sees.
type statusCheck struct {
	plugin  plugin
	network string
	passed  atomic.Bool // STATUS has succeeded at least once.
}

// run returns the error of STATUS, or nil if the plugin is not ours.
func (c *statusCheck) run(ctx context.Context) error {
	var handler cni.Handler
	switch {
	case c.plugin.isOur("bridge"):
		p := bridge.Plugin()
		p.Delegates = readyDelegates{}
		handler = p.Handler()
	case c.plugin.isOur("ptp"):
		p := ptp.Plugin()
		p.Delegates = readyDelegates{}
		handler = p.Handler()
	default:
		return nil
	}

	_, err := handler.Handle(ctx, cni.Invocation{Command: cni.CommandStatus, Config: c.config()})
	if err == nil {
		c.passed.Store(true)
	}
	return err
}

// config returns the plugin's configuration for STATUS, without the keys that would ask for the agent's own state.
func (c *statusCheck) config() []byte {
	config, _ := ordered.Parse(c.plugin.text) // it has a type, so it is an object
	config = config.Without("readyFile", "tunnelDevice", "addNeedsReady")
	if c.passed.Load() { // each trial of their rules would delay the nftables changes of starting pods
		config = config.Without("ipMasq", "macspoofchk")
	}
	return config.With("cniVersion", ordered.Quote("1.1.0")).With("name", ordered.Quote(c.network)).Encode()
}

// readyDelegates stands in for the IPAM and notify plugins, which only the runtime can execute.
type readyDelegates struct{}

// Execute implements [cni.Executor].
func (readyDelegates) Execute(context.Context, string, cni.Invocation) ([]byte, error) {
	return nil, nil
}

// statusFindings returns the reason why the plugin's STATUS fails, unless the keeper is about to remove it.
func (k *Keeper) statusFindings(ctx context.Context) reconcile.Findings {
	check := k.status.Load()
	if check == nil {
		return nil
	}

	err := check.run(ctx)
	lacksPermission := errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.EROFS) // the plugin may have it
	if err == nil || lacksPermission || ctx.Err() != nil || k.hasFormerGateways() {
		return nil
	}

	finding := reconcile.Finding{
		Code: codes.PluginUnavailable, Subject: check.plugin.kind,
		Message: "no pod can start, and a runtime that calls STATUS makes the node NotReady: " + err.Error(),
	}

	var field *cni.FieldError
	if !errors.As(err, &field) {
		return reconcile.Findings{finding}
	}

	// These two have a finding with a better fix for an agent's node.
	var inUse reconcile.Finding
	switch {
	case field.Key == "bridge" && k.CheckBridge() != nil:
		return nil
	case field.Key == "bridge" && errors.As(k.Obstacles(), &inUse):
		return reconcile.Findings{inUse}
	}

	finding.Message, finding.Fix = strings.TrimSuffix(finding.Message, "; "+field.Fix), field.Fix
	return reconcile.Findings{finding}
}

// hasFormerGateways reports whether [Keeper.Essential] has addresses to remove.
func (k *Keeper) hasFormerGateways() bool {
	host, err := netif.Current()
	if err != nil {
		return false
	}
	defer host.Close()

	has, _ := gatewayStore{k.config.Bridge}.read(host) // the target reports the error
	k.gateways.mu.Lock()
	defer k.gateways.mu.Unlock()
	return len(without(has, k.gateways.present)) > 0
}
