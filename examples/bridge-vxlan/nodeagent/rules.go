package nodeagent

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"path/filepath"

	"github.com/cnikit/cnikit/cni/portmap"
	"github.com/cnikit/cnikit/cni/rules"
)

// rulesDir has the plugins' records of their nftables rules. It is beside the status file, because it must not survive a reboot either.
func (o options) rulesDir() string {
	return filepath.Join(filepath.Dir(cmp.Or(o.status, defaultStatus)), "rules-"+o.network)
}

func (o options) newKeeper() (*rules.Keeper, error) {
	return rules.NewKeeper(rules.Config{Network: o.network, Bridge: o.bridge, Dir: o.rulesDir()})
}

// withRulesDir names the directory in each plugin of ours that writes rules.
func (o options) withRulesDir(conflist []byte) ([]byte, error) {
	dir, _ := json.Marshal(o.rulesDir()) // a string has no errors
	return editPlugins(conflist, func(plugin map[string]json.RawMessage) bool {
		var keys struct {
			Type                string
			IPMasq, MACSpoofChk bool
		}
		text, _ := json.Marshal(plugin) // was decoded before
		_ = json.Unmarshal(text, &keys) // a key of another form belongs to another plugin
		pair := keys.Type == bridgeType || keys.Type == "cnikit-ptp"
		if keys.Type != portmapType && (!pair || !keys.IPMasq && !keys.MACSpoofChk) {
			return false
		}
		plugin["rulesDir"] = dir
		return true
	})
}

// removeRules removes the rules of pods that have ended without a DEL, and the tables that no other network uses. The table of host
// ports stays with the bridge, whose ports it keeps away from 127.0.0.1.
func (o options) removeRules(ctx context.Context, bridgeGone bool) error {
	if !isPlain(o.network) { // no plugin accepts the name, and the path would be another directory
		return nil
	}
	keeper, err := o.newKeeper()
	if err != nil {
		return err
	}
	if err := keeper.Cleanup(ctx); err != nil || !bridgeGone {
		return err
	}
	if err := portmap.Cleanup(); !errors.Is(err, portmap.ErrInUse) {
		return err
	}
	return nil
}

// tables tries the nftables tables of the agent and of the plugins. A pod network works without the latter.
func (d *doctor) tables(a *agent) {
	d.judge("kernel", "accepts the rules for masquerading and for the tunnel", causes(a.filter.CheckKernel())...)
	for _, text := range causes(rules.CheckKernel()) {
		d.note("kernel", "%s", text)
	}
}
