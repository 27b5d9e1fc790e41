// Package nodeagent is the program cnikit-agent: package overlay/agent with the VXLAN backend and all features.
//
// docs/operations.md is the manual, and docs/reference.md lists commands, flags, metrics and exit codes.
package nodeagent

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/cnikit/cnikit/datapath/extension"
	extensionkube "github.com/cnikit/cnikit/datapath/extension/kube"
	extensionmetrics "github.com/cnikit/cnikit/datapath/extension/metrics"
	datapathmetrics "github.com/cnikit/cnikit/datapath/metrics"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/cri"
	"github.com/cnikit/cnikit/overlay/agent/extensions"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/agent/policies"
	"github.com/cnikit/cnikit/overlay/agent/prometheus"
	overlaykube "github.com/cnikit/cnikit/overlay/kube"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

// Main is the whole program. It ends the process. The command version prints version, or, if it is empty, the version
// that the go command recorded in the executable.
func Main(version string) { agent.Main(config(version)) }

// config has all features, and each is off until a flag asks for it.
func config(version string) agent.Config {
	cluster := &kube.Cluster{Disabled: true}
	var hooks *extensions.Host
	fromCluster := func(n *agent.Node, dir string) (extension.Source, error) {
		api, err := overlaykube.Config(cluster.Kubeconfig)
		return extensionkube.Source{
			Config: api, Dir: dir, Node: n.Config().Node, Status: hooks.Status, Log: n.Config().Log,
			OnError: func(err error) { n.Warn("source", err) },
		}, err
	}
	hooks = extensions.New(extensions.Options{
		Sources: map[string]func(*agent.Node, string) (extension.Source, error){"kube": fromCluster},
	})
	return agent.Config{
		Program:  "cnikit-agent",
		Version:  version,
		Commands: []agent.Command{cleanupCommand()},
		Features: []agent.Feature{
			tunnelFeature(),
			cluster.Feature(),
			cri.Feature(""),
			policies.Feature(cluster, policies.Options{Disabled: true}),
			hooks.Feature(),
			prometheus.Feature(extensionmetrics.NewCollector(hooks.Status), datapathmetrics.NewCollector(hooks.Attachments)),
		},
	}
}

// linger keeps a former tunnel open for agents that see the last advertisement late: they repeat a
// failed request to the API server within a minute.
const linger = 2 * time.Minute

// tunnelFeature makes the backend from its flags.
func tunnelFeature() agent.Feature {
	c := vxlan.Config{VNI: 5000, Port: 4789, Linger: linger}
	deviceFlags := func(f *flag.FlagSet) {
		f.StringVar(&c.Device, "device", "", "`name` of the VXLAN device (default: cnikit.VNI)")
		f.Var((*number)(&c.VNI), "vni", "VXLAN network identifier, a `number`")
	}
	return agent.Feature{
		Name: "vxlan", Title: "VXLAN",
		UninstallFlags: deviceFlags,
		Flags: func(f *flag.FlagSet) {
			deviceFlags(f)
			f.Var((*number)(&c.Port), "port",
				"`number` of the tunnel's UDP port; to change it, see -advertise and -tunnel-grace")
			f.BoolVar(&c.MinimumMTU, "minimum-mtu", false, "give pods the smallest MTU that any node advertises")
		},
		Configure: func(a *agent.Config) (err error) {
			c.Network, c.MTU = a.Network, a.MTU
			c.Masqueraded = !a.Filter.SkipMasquerade && len(a.Filter.KeepSource) == 0
			if err := validate(c); err != nil {
				return err
			}
			a.Filter.Linger = c.Linger
			a.Backend, err = vxlan.New(c)
			return err
		},
	}
}

// validate returns the first error of the tunnel's configuration under the name of its flag. It refuses 0, with which
// the backend would use its default.
func validate(c vxlan.Config) error {
	given := map[string]any{"vni": c.VNI, "port": c.Port}
	c.VNI, c.Port = cmp.Or(c.VNI, -1), cmp.Or(c.Port, -1)
	var field *vxlan.FieldError
	if !errors.As(c.Validate(), &field) {
		return nil
	}
	return fmt.Errorf("-%s=%v: %s; %s", field.Key, cmp.Or(given[field.Key], field.Value), field.Reason, field.Fix)
}

// number is the value of a flag: a decimal integer. Package flag would read 0100 as 64.
type number int

var _ flag.Value = (*number)(nil)

// Set implements [flag.Value].
func (n *number) Set(s string) error {
	v, err := strconv.Atoi(s)
	if err != nil && strings.HasPrefix(strings.ToLower(s), "0x") {
		var hex int64
		hex, err = strconv.ParseInt(s, 0, strconv.IntSize)
		v = int(hex)
	}
	if err != nil {
		return errors.New("it is not a whole number")
	}
	*n = number(v)
	return nil
}

// String implements [flag.Value].
func (n *number) String() string { return strconv.Itoa(int(*n)) }
