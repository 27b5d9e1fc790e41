package conflist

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
	"reflect"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/internal/ordered"
	"github.com/cnikit/cnikit/internal/textfile"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
)

// A File is a conflist with its text.
type File struct {
	*chain.List
	Text []byte // in UTF-8, without a byte order mark

	hasMark bool // the file has such a mark, so runtimes cannot read it
}

// Read returns the conflist in a file, even if an editor has saved it with a byte order mark.
func Read(path string) (File, error) {
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() { // a pipe would block
		return File{}, fmt.Errorf("%s: is not a conflist, but a file of mode %v", path, info.Mode())
	}

	data, err := os.ReadFile(path)
	if err != nil {
		return File{}, err
	}
	text, err := textfile.Decode(data)
	if err != nil {
		return File{}, fmt.Errorf("%s: is not a conflist: %w", path, err)
	}

	list, err := chain.Parse(text)
	if err != nil {
		return File{}, fmt.Errorf("%s: is not a conflist: %w", path, err)
	}
	return File{List: list, Text: text, hasMark: !bytes.Equal(text, data)}, nil
}

// Subnets returns the subnets from which the IPAM plugins of a conflist take addresses.
func Subnets(conflist []byte) (subnets []netip.Prefix) {
	for _, p := range KeysOf(conflist) {
		for _, r := range p.ranges() {
			if subnet, err := netip.ParsePrefix(r.Subnet); err == nil {
				subnets = append(subnets, subnet)
			}
		}
	}
	return subnets
}

// Keys has the keys of a plugin that the agent reads.
type Keys struct {
	Type, Bridge string
	Notify       any // another plugin may use this key with any JSON type
	Capabilities map[string]bool
	RulesDir     string

	IsGateway, IsDefaultGateway, IPMasq, MACSpoofChk bool

	IPAM struct {
		Type, DataDir string
		Ranges        [][]rangeKeys
		rangeKeys
	}
	Plugins []Keys
}

// rangeKeys is the part of an IPAM range that the agent reads.
type rangeKeys struct{ Subnet string }

func (k Keys) ranges() []rangeKeys { return append(slices.Concat(k.IPAM.Ranges...), k.IPAM.rangeKeys) }

// hasSubnets reports whether each prefix is the subnet of one of the plugin's ranges, in its canonical spelling.
func (k Keys) hasSubnets(prefixes []netip.Prefix) bool {
	ranges := k.ranges()
	lacks := func(prefix netip.Prefix) bool { return !slices.Contains(ranges, rangeKeys{prefix.String()}) }
	return len(prefixes) > 0 && !slices.ContainsFunc(prefixes, lacks)
}

// Routes reports whether the plugin is known to route to each pod, without a bridge.
func (k Keys) Routes() bool { return strings.HasSuffix(k.Type, "ptp") }

// Tracked reports whether the node's conntrack sees the packets of a bridge or ptp plugin's pods.
func (k Keys) Tracked() bool { return k.Routes() || k.IsGateway || k.IsDefaultGateway || k.IPMasq }

// writesRules reports whether a bridge or ptp plugin adds nftables rules for every pod.
func (k Keys) writesRules() bool { return k.IPMasq || k.MACSpoofChk }

// Ours reports whether the plugin is cnikit-bridge or cnikit-ptp, alone or combined.
func (k Keys) Ours() bool { return k.Main() == BridgeType || k.Main() == PTPType }

// Main returns the plugin's type, or for one of our combined plugins that of its main plugin.
func (k Keys) Main() string { return partsOf("cnikit", k.Type)[0] }

// KeysOf returns the plugins of a conflist, or the only plugin of a configuration.
func KeysOf(text []byte) []Keys {
	var whole Keys
	_ = json.Unmarshal(text, &whole) // a key with another JSON type belongs to another plugin
	all := whole.Plugins
	if len(all) == 0 {
		all = []Keys{whole}
	}

	for i, p := range all {
		if strings.HasSuffix(p.Type, "bridge") {
			all[i].Bridge = cmp.Or(p.Bridge, "cni0")
		}
	}
	return all
}

// Own returns the present conflist, or nil if it is absent or belongs to another network.
func (s Settings) Own() []byte {
	c, err := Read(s.Path())
	if err != nil || c.Name != s.Network {
		return nil
	}
	return c.Text
}

// Foreign returns an error if the conflist belongs to another network, nil if it is absent.
func (s Settings) Foreign() error {
	c, err := Read(s.Path())
	switch {
	case errors.Is(err, fs.ErrNotExist), err == nil && c.Name == s.Network:
		return nil
	case err == nil:
		err = fmt.Errorf("%s: is the conflist of network %q, not of %q", s.Path(), c.Name, s.Network)
	}
	return err
}

// asideSuffix ends the name of the conflist during uninstall. A runtime may have begun to attach a pod with the
// conflist, and cannot delete this pod without it. So uninstall first renames the conflist to a name that runtimes do
// not read, and restores it if such a pod appears. If uninstall is killed, the next one restores it.
const asideSuffix = ".aside"

func (s Settings) asidePath() string { return s.Path() + asideSuffix }

// SetAside renames the conflist, and reports whether it existed.
func (s Settings) SetAside() (bool, error) {
	if s.Name == "" {
		return false, nil
	}

	err := os.Rename(s.Path(), s.asidePath())
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return err == nil, err
}

// PutBack undoes SetAside. If a conflist has been written since, that newer one stays.
func (s Settings) PutBack() error {
	if s.Name == "" {
		return nil
	}

	var err error
	if _, statErr := os.Lstat(s.Path()); statErr == nil {
		err = os.Remove(s.asidePath())
	} else {
		err = os.Rename(s.asidePath(), s.Path())
	}
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// Remove removes the conflist under both names.
func (s Settings) Remove(ctx context.Context) error {
	if s.Name == "" {
		return nil
	}
	return errors.Join(host.RemoveFile(ctx, s.Path()), host.RemoveFile(ctx, s.asidePath()))
}

// objectOf returns the members of a JSON object, or none if the text is invalid.
func objectOf(text []byte) ordered.Object {
	object, err := ordered.Parse(text)
	if err != nil {
		return nil
	}
	return object
}

// pluginsOf returns the text of each plugin of a conflist.
func pluginsOf(conflist []byte) (plugins []json.RawMessage) {
	_ = json.Unmarshal(objectOf(conflist).Get("plugins"), &plugins) // a damaged file has none
	return plugins
}

func withPlugins(conflist []byte, plugins []json.RawMessage) []byte {
	return withKey(conflist, "plugins", plugins)
}

// withKey sets a key of a conflist to a value that was decoded from JSON, and keeps the order of the others.
func withKey(conflist []byte, key string, value any) []byte {
	encoded, _ := ordered.Marshal(value)
	var text bytes.Buffer
	_ = json.Indent(&text, objectOf(conflist).With(key, encoded).Encode(), "", "  ")
	return append(text.Bytes(), '\n')
}

// sameJSON reports whether two texts have the same value.
func sameJSON(a, b json.RawMessage) bool {
	var x, y any
	return json.Unmarshal(a, &x) == nil && json.Unmarshal(b, &y) == nil && reflect.DeepEqual(x, y)
}
