package nodeagent

import (
	"context"
	"errors"
	"fmt"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/portmap"
)

// errPluginsUnseen is not a warning: the node may be sound, and its pods may not use host ports.
var errPluginsUnseen = errors.New("the agent does not see the runtime's plugins; give -bin-dir, or a -conflist-template with " + portmapType)

// noPortmap returns the reason why the default conflist lacks the plugin for ports, or nil. A plugin that the runtime does not
// find would fail every pod, and without nf_tables its STATUS would take the whole node out of service.
func (o options) noPortmap() error {
	dirs := []string{o.executables}
	if o.binDir == "" {
		if dirs = o.pluginDirs(); !hasPlugin("/", dirs, bridgeType) {
			return errPluginsUnseen
		}
	}
	if !hasPlugin("/", dirs, portmapType) {
		return fmt.Errorf("%s lacks %s; put it there", cell(dirs), portmapType)
	}
	return o.portsRefused()
}

// tryPorts returns the reason why the kernel refuses the table for host ports, or nil.
func tryPorts() error {
	_, err := portmap.Plugin().Handler().Handle(context.Background(), cni.Invocation{
		Command: cni.CommandStatus, Config: []byte(`{"cniVersion": "1.1.0", "name": "ports", "type": "` + portmapType + `"}`),
	})
	if errors.Is(err, errors.ErrUnsupported) {
		return err
	}
	return nil
}

// ignoredPorts returns an error if the default conflist is in use, and lacks the plugin for ports.
func (o options) ignoredPorts() error {
	if o.template != nil || o.badTemplate != nil {
		return nil
	}
	if err := o.noPortmap(); err != nil {
		return fmt.Errorf("hostPort of pods is ignored: %w", err)
	}
	return nil
}

// hostPortsFeature reports that the conflist lacks the plugin for ports, because runtimes do not.
func hostPortsFeature() feature {
	return feature{start: func(a *agent) (hooks, error) {
		var ignored error // guarded by agent.updating
		return hooks{
			name: "hostPorts",
			warnings: func() []string {
				before := ignored
				if ignored = a.opts.ignoredPorts(); !errors.Is(ignored, errPluginsUnseen) {
					return causes(ignored)
				}
				if !errors.Is(before, errPluginsUnseen) {
					a.log.Info("the conflist lacks a plugin", "effect", ignored)
				}
				return nil
			},
			details: func() any {
				if ignored != nil {
					return ignored.Error()
				}
				return "as in the conflist"
			},
		}, nil
	}}
}
