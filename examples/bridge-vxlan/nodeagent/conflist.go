package nodeagent

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/overlay"
)

// pods returns the network of a node's pods.
func (o options) pods(podCIDRs []netip.Prefix, mtu int) install.Network {
	network := install.Network{
		Name: o.network, Bridge: o.bridge, MTU: mtu, DataDir: o.dataDir, ReadyFile: o.status, TunnelDevice: o.device, DisableGC: o.disableGC,
	}
	for _, cidr := range podCIDRs {
		network.Subnets = append(network.Subnets, install.Subnet{Prefix: cidr})
	}
	return network
}

// wantConflist leaves the conflist unchanged while the bridge has the gateways of other Pod CIDRs,
// or if it cannot make a new conflist.
func (a *agent) wantConflist(self overlay.Peer, mtu int) {
	if a.unfit = a.tooNarrow(self.PodCIDRs, mtu); a.unfit != "" {
		return
	}
	content, err := a.offered().renderServed(self.PodCIDRs, mtu)
	if err == nil {
		content, err = a.opts.withRulesDir(content)
	}
	if err != nil {
		content, err = a.present(self.PodCIDRs, err)
	} else {
		if content = a.speakAll(content); content == nil {
			return
		}
		a.flaw = ""
	}
	free := a.gateways.want(self.PodCIDRs, a.engine)
	switch {
	case err != nil:
		a.unfit = err.Error()
	case free || a.opts.dry:
		a.madeFor = self.PodCIDRs
		a.marksPorts.Store(bytes.Contains(content, []byte(`"cnikit-bridge"`)))
		a.wantBridge(wantedBridge(content, a.opts.bridge, self.PodCIDRs))
		a.conflist.Replace(map[string]install.File{a.opts.conflist: {Content: content}})
	}
}

// tooNarrow returns an error text if the underlay's MTU is too small for IPv6 (RFC 8200, section
// 5), else "". A given MTU is checked with its flag.
func (a *agent) tooNarrow(podCIDRs []netip.Prefix, mtu int) string {
	const least = 1280
	if mtu >= least || !slices.ContainsFunc(podCIDRs, func(p netip.Prefix) bool { return p.Addr().Is6() }) {
		return ""
	}
	overhead := a.backend.Overhead()
	return fmt.Sprintf("the underlay's MTU of %d less %d for the tunnel is %d, and pods with IPv6 need %d; raise it to %d or more, or give the nodes Pod CIDRs of IPv4 alone",
		mtu+overhead, overhead, mtu, least, least+overhead)
}

// badBridge returns the reason why the bridge plugin cannot use an interface of that name, or "" if
// it can use or make the interface. If the check fails, badBridge returns "", because the plugin
// will report the fault.
func badBridge(name string) string {
	host, err := netif.Current()
	if err != nil {
		return ""
	}
	defer host.Close()
	link, err := host.Link(name)
	if err != nil || link.Kind == "bridge" {
		return ""
	}
	return (&cni.FieldError{
		Key: "-bridge", Value: name, Reason: fmt.Sprintf("is an interface of kind %q, not a bridge", link.Kind),
		Fix: "use the name of a bridge, or an unused name",
	}).Error()
}

// The network's name identifies the owner of a conflist; leases, pods and tunnel are marked with
// the same name. A running agent owns the file -conflist and replaces any content. install and
// uninstall change the file only if it belongs to -network.

func (o options) conflistPath() string { return filepath.Join(o.confDir, o.conflist) }

// conflistFile is a conflist with its text.
type conflistFile struct {
	*chain.List
	text []byte
}

func readConflist(path string) (conflistFile, error) {
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() { // a pipe would block
		return conflistFile{}, fmt.Errorf("%s: is not a conflist, but a file of mode %v", path, info.Mode())
	}
	text, err := os.ReadFile(path)
	if err != nil {
		return conflistFile{}, err
	}
	list, err := chain.Parse(text)
	if err != nil {
		return conflistFile{}, fmt.Errorf("%s: is not a conflist: %w", path, err)
	}
	return conflistFile{list, text}, nil
}

// otherTypes returns the executables that a conflist needs besides the agent's own plugins.
func otherTypes(list *chain.List) []string {
	return slices.DeleteFunc(list.PluginTypes(), func(name string) bool { return slices.Contains(plugins(), name) })
}

// ownConflist returns the present conflist, or nil if it is absent or belongs to another network.
func (o options) ownConflist() []byte {
	c, err := readConflist(o.conflistPath())
	if err != nil || c.Name != o.network {
		return nil
	}
	return c.text
}

// foreignConflist returns an error if the conflist belongs to another network, nil if it is absent.
func (o options) foreignConflist() error {
	c, err := readConflist(o.conflistPath())
	switch {
	case errors.Is(err, fs.ErrNotExist), err == nil && c.Name == o.network:
		return nil
	case err == nil:
		err = fmt.Errorf("%s: is the conflist of network %q, not of %q", o.conflistPath(), c.Name, o.network)
	}
	return err
}

// precedence returns a warning if the runtime uses another file instead of our conflist. Runtimes
// take the first file of the directory by name, including hidden files; containerd and CRI-O read
// lists and single plugins together, by these suffixes. The node stays ready, because the runtime
// does not call our plugin then.
func (o options) precedence() []string {
	entries, err := os.ReadDir(o.confDir) // sorted by name
	if err != nil {
		return nil
	}
	for _, e := range entries {
		if e.Name() >= o.conflist {
			break
		}
		if isNetworkFile(e) {
			return []string{fmt.Sprintf("%s: comes before %s, and a runtime takes the first file by name, so that pods are not in network %q; remove it, or give ours a name that comes before it (-conflist)",
				filepath.Join(o.confDir, e.Name()), o.conflist, o.network)}
		}
	}
	return nil
}

func isNetworkFile(e fs.DirEntry) bool {
	return !e.IsDir() && slices.Contains([]string{".conf", ".conflist", ".json"}, filepath.Ext(e.Name()))
}

// missingPlugins returns a warning if executables of the present conflist are not in -bin-dir. It
// ignores the plugins that the agent installs.
func (o options) missingPlugins() []string {
	if o.binDir == "" {
		return nil
	}
	c, err := readConflist(o.conflistPath())
	if err != nil {
		return nil // absent, or about to be replaced
	}
	missing := slices.DeleteFunc(otherTypes(c.List), func(name string) bool { return isExecutable(filepath.Join(o.binDir, name)) })
	if len(missing) == 0 {
		return nil
	}
	return []string{fmt.Sprintf("%s: needs %s, not in %s, so that no pod can be attached; put the missing plugins there", o.conflistPath(), strings.Join(missing, ", "), o.binDir)}
}

func isExecutable(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.Mode().IsRegular() && info.Mode()&0o111 != 0
}

// readTemplate reads the template for conflists, if a flag names one. The file may be absent,
// because Kubernetes mounts it from an optional ConfigMap. badTemplate keeps the error of an
// invalid template: the agent works without a template.
func (o *options) readTemplate(env environment) {
	if o.templateFile == "" {
		return
	}
	template, err := install.LoadTemplate(o.templateFile)
	if errors.Is(err, fs.ErrNotExist) {
		o.newLog(env.stderr).Info("no template for the conflist there, so it is the default", "path", o.templateFile)
		return
	}
	o.template, o.badTemplate = template, o.ofTemplate(err)
}

func (o options) ofTemplate(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("-conflist-template=%q: %w", o.templateFile, err)
}

// validateTemplate is for commands that write a conflist and end.
func (o options) validateTemplate() error {
	if o.badTemplate != nil || len(o.podCIDRs) == 0 {
		return o.badTemplate
	}
	_, err := o.render(o.podCIDRs, o.mtu)
	return err
}

// render returns the conflist of a node.
func (o options) render(podCIDRs []netip.Prefix, mtu int) ([]byte, error) {
	network := o.pods(podCIDRs, mtu)
	if o.badTemplate != nil {
		return nil, o.badTemplate
	}
	if o.template != nil {
		content, err := o.template.Render(network)
		if err == nil && o.masquerade {
			content, err = withoutMasquerade(content)
		}
		return content, o.ofTemplate(err)
	}
	if o.noPortmap() == nil {
		network.Chained = []json.RawMessage{[]byte(`{"type":"` + portmapType + `","capabilities":{"portMappings":true}}`)}
	}
	content, err := install.Conflist(network)
	if err != nil {
		return nil, fmt.Errorf("conflist: %w", err)
	}
	return content, nil
}

// pluginKeys has the keys of a plugin that the agent reads.
type pluginKeys struct {
	Type, Bridge string
	MTU, VLAN    int
	VLANTrunk    []any

	HairpinMode, PortIsolation  bool
	IsGateway, IsDefaultGateway bool

	IPAM struct {
		Type, DataDir string
		Ranges        [][]rangeKeys
		rangeKeys
	}
	Plugins []pluginKeys
}

type rangeKeys struct{ Subnet, Gateway string }

// pluginKeysOf returns the plugins of a conflist, or the only plugin of a configuration.
func pluginKeysOf(text []byte) []pluginKeys {
	var whole pluginKeys
	_ = json.Unmarshal(text, &whole) // a key of another form belongs to another plugin
	all := whole.Plugins
	if len(all) == 0 {
		all = []pluginKeys{whole}
	}
	for i, p := range all {
		if strings.HasSuffix(p.Type, "bridge") {
			all[i].Bridge = cmp.Or(p.Bridge, "cni0")
		}
	}
	return all
}

// gateway returns the configured gateway of a subnet, or the zero address.
func (p pluginKeys) gateway(of netip.Prefix) (gateway netip.Addr) {
	for _, r := range append(slices.Concat(p.IPAM.Ranges...), p.IPAM.rangeKeys) {
		if subnet, _ := netip.ParsePrefix(r.Subnet); subnet.Masked() == of {
			gateway, _ = netip.ParseAddr(r.Gateway)
		}
	}
	return gateway
}

// withoutMasquerade switches ipMasq off in all plugins. The agent masquerades pods, and a
// plugin would do it between pods of different nodes, too.
func withoutMasquerade(conflist []byte) ([]byte, error) {
	return editPlugins(conflist, func(plugin map[string]json.RawMessage) (changed bool) {
		for key, value := range plugin {
			if strings.EqualFold(key, "ipMasq") && string(value) == "true" {
				plugin[key], changed = json.RawMessage("false"), true
			}
		}
		return changed
	})
}

// editPlugins calls edit for each plugin. It keeps the text of a conflist that edit does not change.
func editPlugins(conflist []byte, edit func(plugin map[string]json.RawMessage) (changed bool)) ([]byte, error) {
	var list map[string]json.RawMessage
	var plugins []map[string]json.RawMessage
	if err := cmp.Or(json.Unmarshal(conflist, &list), json.Unmarshal(list["plugins"], &plugins)); err != nil {
		return nil, err
	}
	found := false
	for _, plugin := range plugins {
		found = edit(plugin) || found
	}
	if !found {
		return conflist, nil
	}
	var err error
	if list["plugins"], err = json.Marshal(plugins); err != nil {
		return nil, err
	}
	return json.MarshalIndent(list, "", "  ")
}

// present returns the present conflist if a new one cannot be made; err is the reason. An update
// with a bad template must not harm the pods of a node, not even new pods. present fails if the
// conflist is not ours, or is for other Pod CIDRs.
func (a *agent) present(podCIDRs []netip.Prefix, err error) ([]byte, error) {
	if a.kept == nil {
		a.kept = a.opts.ownConflist()
	}
	switch {
	case a.kept == nil:
		return nil, err
	case a.madeFor != nil && !slices.Equal(a.madeFor, podCIDRs):
		return nil, fmt.Errorf("%w; the conflist that is there is for the Pod CIDRs %v", err, a.madeFor)
	}
	if a.flaw != err.Error() {
		a.flaw = err.Error()
		a.log.Error("cannot make a new conflist, so the existing file stays", "error", err)
	}
	return a.kept, nil
}

// A runtime uses the highest CNI version in the conflist, and calls STATUS only with 1.1.0. A
// chained plugin that does not support this version fails every pod, so the agent asks the plugins
// for their versions.

// newVersions returns a reader of plugin versions. It executes the agent's own plugins in their
// source directory, because they are installed at the same time as the conflist.
func (o options) newVersions() *install.Versions {
	return install.NewVersions(func(plugin string) string {
		if slices.Contains(plugins(), plugin) {
			return o.executables
		}
		return o.binDir
	})
}

// agree keeps the versions in a conflist that all its plugins support. Without -bin-dir it cannot
// execute plugins: the agent's own plugins support 1.1.0 in all releases, and other plugins count
// as older.
func (o options) agree(ctx context.Context, versions *install.Versions, conflist []byte) ([]byte, error) {
	if list, err := chain.Parse(conflist); err == nil && o.binDir == "" && len(otherTypes(list)) == 0 {
		return conflist, nil
	}
	conflist, errs := versions.Agree(ctx, conflist)
	return conflist, errors.Join(errs...)
}

// speakAll reduces a conflist to the versions that all plugins support, and logs once why a version
// is missing. It returns nil if the agent ends meanwhile.
func (a *agent) speakAll(conflist []byte) []byte {
	conflist, err := a.agree(conflist)
	if errors.Is(err, context.Canceled) {
		return nil
	}
	text := ""
	if err != nil {
		text = err.Error()
	}
	if text != a.discord && text != "" {
		a.log.Warn("the conflist lists the versions of CNI that all plugins speak; below 1.1.0 runtimes do not ask for the status of the network", "reason", text)
	}
	a.discord = text
	return conflist
}

// otherPlugins returns the paths of the executables that pods need and that the agent does not
// install.
func (o options) otherPlugins() (paths []string) {
	if o.binDir == "" {
		for _, dir := range o.pluginDirs() {
			if hasPlugin("/", []string{dir}, bridgeType) {
				paths = append(paths, filepath.Join(dir, portmapType), filepath.Join(dir, loopbackType))
			}
		}
		return paths
	}
	content, err := o.render([]netip.Prefix{netip.MustParsePrefix("192.0.2.0/24")}, 0) // any prefix works
	if err != nil {
		return nil
	}
	list, err := chain.Parse(content)
	if err != nil {
		return nil
	}
	for _, name := range otherTypes(list) {
		paths = append(paths, filepath.Join(o.binDir, name))
	}
	return paths
}
