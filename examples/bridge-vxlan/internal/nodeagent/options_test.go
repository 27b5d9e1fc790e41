package nodeagent

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay/agent"
)

// refusal returns the only output of a command that fails. Its context has ended, in case that it does not fail.
func refusal(t *testing.T, args ...string) string {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	code, stdout, stderr := execute(ctx, args...)
	require.Equal(t, 1, code)
	assert.Empty(t, stdout)
	assert.Equal(t, 1, strings.Count(stderr, "\n"), stderr)
	return stderr
}

// configured returns the configuration that a command makes of its flags, and does not run it.
func configured(t *testing.T, args ...string) (got agent.Config) {
	t.Helper()
	c := config("")
	c.Features = append(c.Features, agent.Feature{Configure: func(c *agent.Config) error {
		got = *c
		return errors.New("enough")
	}})
	var stderr strings.Builder
	agent.Execute(t.Context(), c, args, io.Discard, &stderr)
	require.Equal(t, "cnikit-agent: enough\n", stderr.String())
	return got
}

func TestFlagsReachTheFilter(t *testing.T) {
	for args, want := range map[string]string{
		"-port=4789":              "[] false false",
		"-keep-source=10.0.0.0/8": "[10.0.0.0/8] false false",
		"-masquerade=false":       "[] true false",
		"-source-filter=false":    "[] false true",
	} {
		c := configured(t, "-node=a", args).Filter
		assert.Equal(t, want, fmt.Sprint(c.KeepSource, c.SkipMasquerade, c.SkipSources), args)
	}
}

func TestRelativePathsAreResolved(t *testing.T) {
	dir, err := filepath.EvalSymlinks(t.TempDir())
	require.NoError(t, err)
	t.Chdir(dir)

	// The help says which flags take a path, so a new flag is covered too.
	var flags *flag.FlagSet
	c := config("")
	c.Features = append(c.Features, agent.Feature{Flags: func(f *flag.FlagSet) { flags = f }})
	require.Zero(t, agent.Execute(t.Context(), c, []string{"help", "check"}, io.Discard, io.Discard))
	flags.VisitAll(func(f *flag.Flag) {
		kind, _ := flag.UnquoteUsage(f)
		isPath := kind == "file" || kind == "path" || strings.HasPrefix(kind, "director")
		if isPath && f.Name != "wireguard-userspace" { // a program, which is looked up in PATH
			require.NoError(t, f.Value.Set("a"))
			assert.Equal(t, filepath.Join(dir, "a"), f.Value.String(), f.Name)
		}
	})

	// The conflist gets the data directory, and the plugins run elsewhere.
	got := configured(t, "-node=a", "-source=kube", "-kubeconfig=config", "-data-dir=leases")
	assert.Equal(t, filepath.Join(dir, "leases"), got.DataDir)
}

func TestOptionsOfRun(t *testing.T) {
	const mtu = `: not an MTU that IPv6 and VXLAN can use; use 1280 to 65485`
	for name, c := range map[string]struct {
		args string // after -node a
		want string
	}{
		"the node is required":   {"-node=", `-node="": is empty`},
		"a tilde is no path":     {"-conf-dir ~/net.d", `-conf-dir="~/net.d": is not an absolute path`},
		"topology is needed":     {"-topology=", `-topology="": is not an absolute path`},
		"directories are needed": {"-conf-dir=", `-conf-dir="": is not an absolute path`},
		"leases need a place":    {"-data-dir=", `-data-dir="": is not an absolute path`},
		"status/goes with a reboot": {
			"-status-file /var/run.json",
			`-status-file="/var/run.json": must be`,
		},
		"status/absolute": {
			"-status-file ~/status.json", `-status-file="~/status.json": must be`,
		},
		"status/stays there": {"-status-file /run/../etc/x", `-status-file="/run/../etc/x": must be`},
		"status/is a file":   {"-status-file /run/", `-status-file="/run/": must be`},
		"status/not hidden": {
			"-status-file /run/.status",
			`-status-file="/run/.status": is a hidden`,
		},
		"underlay/family": {"-underlay-family 6", `-underlay-family="6": is not known; use prefer-ipv4`},
		"underlay/path":   {"-direct yes", `-direct="yes": is not known; use never, same-link or always`},
		"underlay/one rule": {
			"-underlay-interface eth1 -underlay-cidrs 10.0.0.0/8", `with -underlay-cidrs`,
		},
		"underlay/types of Nodes": {"-address-types ExternalIP", `-address-types: has no meaning with -source file`},
		"advertise/not in a file": {"-advertise", `-advertise: does not work with -source file`},
		"grace/not negative":      {"-tunnel-grace -1s", `-tunnel-grace="-1s": is negative`},
		"cache/age":               {"-cache-max-age -1s", `-cache-max-age="-1s": is negative`},
		"cache/absolute":          {"-cache-file ~/c", `-cache-file="~/c": is not an absolute path`},
		"cache/its own file":      {"-cache-file /t -topology /t", `-cache-file="/t": `},
		"http/a port":             {"-http 127.0.0.1", `-http="127.0.0.1": is not an IP address with a port`},
		"socket/absolute":         {"-socket ~/s", `-socket="~/s": is not an absolute path`},
		"log/format":              {"-log-format xml", `-log-format="xml": is not known; use text or json`},
		"probe/rate":              {"-probe-interval 1ms", `-probe-interval="1ms": is less than a second`},
		"probe/sample":            {"-probe-peers 0", `is out of range; use 1 to 100`},
		"gc/grace":                {"-gc-grace -1s", `-gc-grace="-1s": is negative`},
		"gc/a local socket":       {"-cri-socket tcp://x", `-cri-socket="tcp://x": is not an absolute path`},
		"source/is known":         {"-source etcd", `-source="etcd": is not a source of nodes; use file or kube`},
		"source/kube has no topology": {
			"-source kube -topology /t.json", `-topology: has no meaning with -source kube`,
		},
		"source/file has no kubeconfig": {
			"-kubeconfig /k", `-kubeconfig: has no meaning with -source file`,
		},
		"source/absolute":            {"-source kube -kubeconfig ~/k", `-kubeconfig="~/k": is not an absolute path`},
		"executables/absolute":       {"-bin-dir ~/bin", `-bin-dir="~/bin": is not an absolute path`},
		"executables/from somewhere": {"-bin-dir /b -executables ~/x", `-executables="~/x": is not an absolute path`},
		"executables/to somewhere": {
			"-executables /x", `-executables: needs -bin-dir`,
		},
		"bridge/a legal name": {"-bridge a/b", `-bridge="a/b": contains '/'; use up to 15 letters`},
		"bridge/some name":    {"-bridge=", `-bridge="": is missing; use up to 15 letters`},
		"bridge/not the device": {
			"-bridge cnikit.5000",
			`-bridge="cnikit.5000": is the name of the tunnel's device; use another one, such as cni0, or rename the device`,
		},
		"bridge/not another vni's":    {"-vni 7 -bridge cnikit.7", `-bridge="cnikit.7": is the name of the tunnel's device`},
		"bridge/not the device's own": {"-device vx -bridge vx", `-bridge="vx": is the name of the tunnel's device`},
		"conflist/runtimes read it": {
			"-conflist foo.txt", `-conflist="foo.txt": `,
		},
		"conflist/it is a list": {"-conflist 10-cnikit.conf", `-conflist="10-cnikit.conf": `},
		"conflist/nothing but a suffix": {
			"-conflist .conflist",
			`-conflist=".conflist": is not a plain file name; use a name without slashes that does not begin with a dot`,
		},
		"conflist/a plain name": {"-conflist a/b.conflist", `-conflist="a/b.conflist": is not a plain file name`},
		"conflist/some name":    {"-conflist=", `-conflist="": is not a plain file name`},
		"network/a legal name":  {"-network a/b", `-network="a/b": contains '/'; letters, digits`},
		"network/some name":     {"-network=", `-network="": is missing; begin`},
		"network/fits the device": {
			"-network " + strings.Repeat("n", 250), `: does not fit into the alias of a link; use up to 200`,
		},
		"device/a legal name": {"-device a/b", `-device="a/b": contains '/'; use up to 15`},
		"mtu/too small":       {"-mtu 1279", "-mtu=1279" + mtu},
		"mtu/far too small":   {"-mtu 60", "-mtu=60" + mtu},
		"mtu/negative":        {"-mtu -1", "-mtu=-1" + mtu},
		"mtu/too large":       {"-mtu 65486", "-mtu=65486" + mtu},
		"mtu/a number": {
			"-mtu many", `invalid value "many" for flag -mtu: it is not a whole number; see "cnikit-agent help run"`,
		},
		"mtu/some number": {
			"-mtu=", `invalid value "" for flag -mtu: it is not a whole number; see "cnikit-agent help run"`,
		},
		"vni/not the default": {"-vni 0", `-vni=0: not a VXLAN network identifier; use 1 to 16777215`},
		"vni/negative":        {"-vni -1", `-vni=-1: not a VXLAN network identifier; use 1 to 16777215`},
		"vni/some number": {
			"-vni=", `invalid value "" for flag -vni: it is not a whole number; see "cnikit-agent help run"`,
		},
		"port/not the default": {"-port 0", `-port=0: not a UDP port; use 1 to 65535`},
		"port/too large":       {"-port 65536", `-port=65536: not a UDP port; use 1 to 65535`},
		"resync/not the default": {
			"-resync 0", `-resync="0s": `,
		},
		"resync/has a unit": {"-resync 5", `invalid value "5" for flag -resync: it has no unit; write 5s for seconds, or 5m for minutes; see "cnikit-agent help run"`},
		"resync/is a duration": {
			"-resync often", `invalid value "often" for flag -resync: it is not a duration; write one such as 90s or 1m30s`,
		},
		"plugin/is known":           {"-plugin macvlan", `-plugin="macvlan": is not known; use bridge, ptp or auto`},
		"serve/is known":            {"-serve ipam,dns", `"dns" is not a service`},
		"timing/deletes are held":   {"-hold-deletes 0", `-hold-deletes="0s": is not positive`},
		"timing/a wait":             {"-lock-timeout -1s", `-lock-timeout="-1s": is negative`},
		"extensions/source":         {"-extensions=crd", "is not a source; use directory or kube"},
		"extensions/of a directory": {"-extension-link", "does not use"},
		"extensions/policy":         {"-extensions=directory -extension-policy=never", "is not a policy"},
		"extensions/places":         {"-extensions=directory -extension-points=pods", "-extension-points="},
		"extensions/absolute":       {"-extensions=directory -bpf-dir=~/bpf", "is not an absolute path"},
		"extensions/map memory":     {"-extensions=directory -extension-map-mib=0", "is out of range; use 1 to "},
		"arguments are refused":     {"extra", `argument "extra": is not a flag; see "cnikit-agent help run"`},
		"a switch has no argument":  {"-masquerade false", `write -flag=false`},
		"unknown flags are refused": {"-nod b", `flag provided but not defined: -nod; see "cnikit-agent help run"`},
	} {
		t.Run(name, func(t *testing.T) {
			require.Contains(t, refusal(t, append([]string{"run", "-node", "a"}, strings.Fields(c.args)...)...), c.want)
		})
	}
	t.Run("network/without white space", func(t *testing.T) {
		require.Contains(t, refusal(t, "-node", "a", "-network=a b"), `-network="a b": contains ' '`)
	})
	t.Run("node/from the environment", func(t *testing.T) {
		t.Setenv("NODE_NAME", "worker-7")
		require.Equal(t, "worker-7", configured(t, "-source", "kube").Node)
		require.Equal(t, "a", configured(t, "-node", "a").Node, "the explicit value counts")
	})
	t.Run("numbers are decimal, also with leading zeros", func(t *testing.T) {
		c := configured(t, "-node", "a", "-vni", "0100", "-port", "08472", "-mtu", "0x5a0")
		tunnel := c.Backend.Describe()
		require.Equal(t, []any{100, 8472, 1440, "cnikit.100"},
			[]any{tunnel.Packets.VNI, tunnel.Packets.Port, c.MTU, tunnel.Device})
	})
	t.Run("status/may be empty", func(t *testing.T) {
		require.Empty(t, configured(t, "-node", "a", "-status-file=").StatusFile)
	})
}

func TestOptionsOfTheOtherCommands(t *testing.T) {
	for name, c := range map[string]struct{ command, args, want string }{
		"install/has somewhere to put it": {"install", "-bin-dir=", `-bin-dir="": is not an absolute path`},
		"install/prefixes": {
			"install", "-pod-cidrs 10.1.2.0/24,10.1.3",
			`invalid value "10.1.2.0/24,10.1.3" for flag -pod-cidrs: "10.1.3" is not a prefix; write an address and a length, such as 10.1.2.0/24; see "cnikit-agent help install"`,
		},
		"install/prefixes without host bits": {
			"install", "-pod-cidrs 10.1.2.1/24", `-pod-cidrs="10.1.2.1/24": has host bits set; use 10.1.2.0/24`,
		},
		"install/an MTU for IPv6": {"install", "-pod-cidrs fd00::/64 -mtu 1000", `-mtu=1000: is not between 1280 and 65535`},
		"install/flags of the conflist": {
			"install", "-mtu 1400", `needs -pod-cidrs`,
		},
		"install/a legal device": {
			"install", "-pod-cidrs 10.1.2.0/24 -device a/b", `-device="a/b": contains '/'; use the name`,
		},
		"install/the device is not the bridge": {
			"install", "-pod-cidrs 10.1.2.0/24 -device cni0", `-bridge="cni0": is the name of the tunnel's device`,
		},
		"install/does not accept -source": {
			"install", "-source kube", `flag provided but not defined: -source; see "cnikit-agent help install"`,
		},
		"uninstall/does not accept -node": {"uninstall", "-node a", `flag provided but not defined: -node`},
		"uninstall/its own conflists": {
			"uninstall", "-conflist a/b.conflist", `-conflist="a/b.conflist": is not a plain file name`,
		},
		"uninstall/a legal device": {"uninstall", "-vni 0", `-vni=0: not a VXLAN network identifier`},
		"uninstall/directories":    {"uninstall", "-conf-dir ~/net.d", `-conf-dir="~/net.d": is not an absolute path`},
		"ready/of a file": {
			"ready", "-status-file=", `-status-file="": is empty`,
		},
		"ready/takes no argument": {"ready", "now", `argument "now": is not a flag; see "cnikit-agent help ready"`},
	} {
		t.Run(name, func(t *testing.T) {
			require.Contains(t, refusal(t, append([]string{c.command}, strings.Fields(c.args)...)...), c.want)
		})
	}
}

func TestInstallRefusesABadTemplate(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "conflist.template")
	install := func(template string) string {
		return refusal(t, "install", "-bin-dir", dir, "-conf-dir", dir, "-pod-cidrs", "10.1.2.0/24",
			"-conflist-template", template)
	}
	for text, want := range map[string]string{"{\n{{.Nme}}": "execute template: line 2", "{{": "parse template: line 1"} {
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		require.Contains(t, install(path), fmt.Sprintf("-conflist-template=%q: %s", path, want))
	}
	require.Contains(t, install(dir), fmt.Sprintf("-conflist-template=%q: read ", dir), "unreadable is not absent")
}

func TestBadFlagsForDenials(t *testing.T) {
	for flag, want := range map[string]string{
		"-network-policy-log-group=0":           "write a number from 1 to 65535",
		"-network-policy-log-group=65536":       "write a number from 1 to 65535",
		"-network-policy-audit=shop":            "-network-policy-audit",
		"-network-policy-audit-namespaces=*":    "is not the name of a namespace",
		"-network-policy-audit-namespaces=Shop": "is not the name of a namespace",
	} {
		code, _, message := execute(t.Context(), "run", "-node=a", flag)
		require.Equal(t, 1, code, flag)
		require.Contains(t, message, want)
	}
}

func TestFlagsForNAT(t *testing.T) {
	for args, want := range map[string]string{
		"-site-label=a":             "-site-label: has no meaning with -source file",
		"-public-address=192.0.2.1": "-public-address: has no meaning with -source file",

		"-source=kube -public-address=192.0.2.1":              "set -advertise",
		"-source=kube -advertise -public-address=192.0.2.1:1": `-public-address="192.0.2.1:1": is not a unicast address`,
	} {
		assert.Contains(t, refusal(t, strings.Fields("run -node=a "+args)...), want)
	}
}
