package nodeagent

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/ipam/hostlocal"
	"github.com/cnikit/cnikit/ipam/plugin"
)

const (
	serveIPAM    = "ipam"
	serveNotices = "notices"
	serveGate    = "gate" // notices that only pods with policies wait for; -network-policy adds it

	noticesType = "cnikit-notices" // a built-in delegate of package plugins

	servePart = "-serve" // its name in warnings
)

// services is the value of the flag -serve.
type services []string

var _ flag.Value = (*services)(nil)

// Set implements [flag.Value].
func (s *services) Set(text string) error {
	for name := range strings.FieldsFuncSeq(text, func(r rune) bool { return r == ',' || r == ' ' }) {
		if name != serveIPAM && name != serveNotices {
			return fmt.Errorf("%q is not a service; write %s, %s, or both with a comma", name, serveIPAM, serveNotices)
		}
		*s = append(*s, name)
	}
	return nil
}

// String implements [flag.Value].
func (s *services) String() string { return strings.Join(*s, ",") }

func (o *options) serveFlag(f *flag.FlagSet) {
	f.Var(&o.serve, "serve", "`services` for the plugins, with commas: ipam assigns addresses in the agent, notices records each pod before its first packet; new pods then need a running agent (default: none)")
}

// remoteDir has the socket, the queued DELs and the records. It is among the leases, because these survive a
// reboot and have the same path for agent and plugins. The name of a network cannot begin with a dot.
func (o options) remoteDir() string {
	return filepath.Join(cmp.Or(o.dataDir, hostlocal.DefaultDataDir), ".cnikit-agent", o.network)
}

func (o options) socket() string { return filepath.Join(o.remoteDir(), "agent.sock") }

// renderServed returns the conflist of a node with the keys that lead its plugins to the agent.
func (o options) renderServed(podCIDRs []netip.Prefix, mtu int) ([]byte, error) {
	conflist, err := o.render(podCIDRs, mtu)
	if err != nil || len(o.serve) == 0 {
		return conflist, err
	}
	var list map[string]any
	decoder := json.NewDecoder(bytes.NewReader(conflist))
	decoder.UseNumber()
	if err := decoder.Decode(&list); err != nil {
		return nil, err
	}
	members, _ := list["plugins"].([]any)
	if slices.Contains(o.serve, serveIPAM) && !o.connect(members, useIPAM) {
		return nil, fmt.Errorf("-serve=%s: the conflist does not use %s; name it in ipam.type of the template, or do not serve %[1]s", serveIPAM, plugin.Type)
	}
	if slices.Contains(o.serve, serveNotices) && !o.connect(members, useNotices) {
		return nil, fmt.Errorf(`-serve=%s: the conflist does not have cnikit-bridge or cnikit-ptp without another "notify"; change the template, or do not serve %[1]s`, serveNotices)
	}
	if o.gated() && !o.connect(members, o.useGate) && len(o.serve) == 1 {
		return conflist, nil // see lacksGate
	}
	return json.MarshalIndent(list, "", "  ")
}

// gated reports whether the plugins decide by the gate. With notices, all pods wait for the agent.
func (o options) gated() bool {
	return slices.Contains(o.serve, serveGate) && !slices.Contains(o.serve, serveNotices)
}

// lacksGate reports whether the template does not have a plugin that can wait for policies.
func (o options) lacksGate() bool {
	conflist, err := o.renderServed([]netip.Prefix{netip.MustParsePrefix("192.0.2.0/24")}, 0) // any prefix works
	return err == nil && !bytes.Contains(conflist, []byte(`"`+noticesType+`"`))
}

// useGate uses only keys that released plugins accept: after a rollback, a runtime deletes a pod with the conflist of its ADD.
func (o options) useGate(config map[string]any) bool {
	if !useNotices(config) {
		return false
	}
	settings := agentSettings(config)
	settings["gate"] = true
	if !slices.Contains(o.serve, serveIPAM) {
		settings["skipMTU"] = true
	}
	return true
}

// agentSettings returns the object "agent" of a plugin, in which a template may set time limits.
func agentSettings(config map[string]any) map[string]any {
	settings, ok := config["agent"].(map[string]any)
	if !ok {
		settings = map[string]any{}
		config["agent"] = settings
	}
	return settings
}

// connect adds the socket to each plugin that use has changed, and reports whether there was one.
func (o options) connect(members []any, use func(config map[string]any) bool) (found bool) {
	for _, member := range members {
		if config, _ := member.(map[string]any); use(config) {
			agentSettings(config)["socket"], found = o.socket(), true
		}
	}
	return found
}

func useIPAM(config map[string]any) bool {
	ipam, _ := config["ipam"].(map[string]any)
	if ipam["type"] != plugin.Type {
		return false
	}
	ipam["remote"] = true
	return true
}

func useNotices(config map[string]any) bool {
	if config["type"] != "cnikit-bridge" && config["type"] != "cnikit-ptp" || config["notify"] != nil && config["notify"] != noticesType {
		return false
	}
	config["notify"] = noticesType
	return true
}

// servePlugins offers all services once an agent of this node has had -serve: a runtime may delete a pod
// with the conflist of its ADD. The leases are in the directory of cnikit-ipam, so the flag can change
// while pods run.
func (a *agent) servePlugins(ctx context.Context) error {
	restored := sync.OnceFunc(func() { close(a.restored) })
	defer restored()
	if _, err := os.Stat(a.opts.remoteDir()); err != nil && len(a.opts.serve) == 0 {
		return nil
	}
	notices := &server.Notices{Dir: a.opts.recordsDir(), Added: a.podAdded, Removed: a.podRemoved, Check: a.podCheck}
	s := server.Server{
		Socket: a.opts.socket(), IPAM: plugin.Plugin().Handler(), Notices: notices, MTU: a.backend.MTU, Ready: a.readyForPods, Log: a.log,
		Start: func(ctx context.Context) error {
			defer restored()
			if err := notices.Restore(ctx, lostLink); err != nil {
				a.log.Warn("some records of pods are not restored", "error", err)
			}
			return nil
		},
	}
	if len(a.opts.serve) == 0 { // new pods do not need the socket
		if err := s.Run(ctx); err != nil {
			a.log.Warn("pods that were attached with -serve are no longer served", "error", err)
		}
		return nil
	}
	return a.persist(ctx, servePart, quickRetry, func(ctx context.Context) error {
		defer restored()
		err := s.Run(ctx)
		if err != nil && a.needsNotices() {
			return fmt.Errorf("new pods wait: %w", err)
		}
		return err
	})
}

// needsNotices reports whether a feature may have to protect a pod before its first packet.
func (a *agent) needsNotices() bool {
	if a.opts.gated() {
		return slices.ContainsFunc(a.hooks, func(h hooks) bool { return h.optional != nil && !h.optional() })
	}
	return slices.Contains(a.opts.serve, serveNotices) && slices.ContainsFunc(a.hooks, func(h hooks) bool {
		return h.podAdded != nil && (h.optional == nil || !h.optional())
	})
}

// offered returns the options with the services that the conflist names. While the agent cannot serve, the plugins work alone.
func (a *agent) offered() options {
	o := a.opts
	if _, stalled := a.stalled.Load(servePart); stalled && !a.needsNotices() {
		o.serve = nil
	}
	return o
}

func serveFeature() feature { return feature{uninstall: removeRemoteDir} }

// removeRemoteDir removes socket, lock, queue and records. The link to pins that have stayed remains for the next attempt.
func removeRemoteDir(_ context.Context, o options) error {
	if !isPlain(o.network) { // the path would be another directory
		return nil
	}
	entries, err := os.ReadDir(o.remoteDir())
	if errors.Is(err, fs.ErrNotExist) {
		err = nil
	}
	for _, e := range entries {
		if path := filepath.Join(o.remoteDir(), e.Name()); path != o.bpfLink() {
			err = errors.Join(err, os.RemoveAll(path))
		}
	}
	_ = os.Remove(o.remoteDir())               // unless it has the link
	_ = os.Remove(filepath.Dir(o.remoteDir())) // unless it has other networks
	return err
}

// lostLink reports whether the node's end of a pod is certainly gone, as after a reboot.
func lostLink(pod server.Attachment) bool {
	host, err := netif.Current()
	if err != nil {
		return false
	}
	defer host.Close()
	_, err = host.Link(pod.Link)
	return errors.Is(err, netif.ErrNotFound)
}

// readyForPods returns the reason of the status file. Without the tunnel, running pods suffer, too.
func (a *agent) readyForPods(context.Context) error {
	a.updating.Lock()
	said := a.logged
	a.updating.Unlock()
	switch {
	case said == nil:
		return errors.New("it has just started")
	case said.Ready:
		return nil
	case tunnelGone(a.opts.device) != "":
		return cni.Errorf(cni.CodeLimitedConnectivity, "%s", said.Reason)
	}
	return errors.New(said.Reason)
}
