package host

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay/agent/internal/text"
)

func TestPrivileges(t *testing.T) {
	for mask, ok := range map[string]bool{
		"000001ffffffffff": true,
		"0000000000201000": true,
		"0000000000001000": true,
		"0000000000200000": false,
		"0000000000000000": false,
		"what is this":     true, // the kernel will report it
	} {
		assert.Equal(t, ok, privileged(mask) == nil, mask)
	}
	require.EqualError(t, privileged("0000000000000000"),
		"not permitted to configure the network: run as root "+
			"(CAP_NET_ADMIN; this process has 0x0000000000000000)")
}

func TestFindRuntime(t *testing.T) {
	const (
		main, dropIn = "etc/containerd/config.toml", "etc/containerd/conf.d/10.toml"
		v2           = "version = 2\n[plugins.\"io.containerd.grpc.v1.cri\"]\n"
		v3           = "[plugins.'io.containerd.cri.v1.runtime'.cni]\n"
		old          = "[plugins.\"io.containerd.grpc.v1.cri\".cni]\n"
		usual        = "/etc/cni/net.d /opt/cni/bin loopback"
		onlyA        = "/etc/cni/net.d /a loopback"
		aOrB         = "/etc/cni/net.d either /a,/b loopback"
		aOrDefault   = "/etc/cni/net.d either /a,/opt/cni/bin loopback"
		crio         = "etc/crio/crio.conf"
	)
	describe := func(d Dirs) string {
		if d.InDoubt() {
			return "either " + text.Cell(d.All())
		}
		return text.Cell(d.All())
	}

	type files = map[string]string
	for name, c := range map[string]struct {
		files files
		want  string
	}{
		"no runtime":   {nil, "none"},
		"Docker's":     {files{main: `disabled_plugins = ["cri"]`}, "none"},
		"empty":        {files{main: ""}, usual},
		"version 1":    {files{main: "[plugins.cri.cni]\nbin_dir = '/a'"}, "/etc/cni/net.d /a loopback"},
		"dotted keys":  {files{main: v2 + "cni.bin_dir = '/a/'\ncni.\"conf_dir\" = '/c'"}, "/c /a loopback"},
		"inline table": {files{main: v2 + `cni = {bin_dir = "/a#\u0062", conf_dir = ""}`}, "/etc/cni/net.d /a#b loopback"},
		"version 3": {
			files{
				main: "version = 3\n" + v3 + "bin_dir = ''\nbin_dirs = [\n'/a', # '/not'\n'/b',\n]\nuse_internal_loopback = true",
			},
			"/etc/cni/net.d /a,/b",
		},
		"bin_dir in version 3": {files{main: "version = 3\n" + v3 + "bin_dir = '/a'"}, aOrDefault},
		"bin_dir beside bin_dirs": {
			files{main: "version = 4\n" + v3 + "bin_dir = '/a'\nbin_dirs = ['/b']"}, aOrB,
		},
		"bin_dir in an import": {
			files{main: "version = 3\nimports = ['conf.d/*']", dropIn: v3 + "bin_dir = '/a'"}, aOrDefault,
		},
		"bin_dir that changes nothing": {files{main: "version = 3\n" + v3 + "bin_dir = '/opt/cni/bin/'"}, usual},
		"bin_dir that survives an import": {
			files{main: "version = 3\nimports = ['conf.d/*']\n" + v3 + "bin_dir = '/a'", dropIn: v3 + "bin_dirs = ['/b']"},
			aOrB,
		},
		"bin_dirs in version 2":  {files{main: v2 + "cni.bin_dirs = ['/a']"}, aOrDefault},
		"both keys in version 2": {files{main: v2 + "cni.bin_dir = '/a'\ncni.bin_dirs = ['/b']"}, aOrB},
		"new table in version 2": {files{main: v2 + v3 + "bin_dirs = ['/a']"}, aOrDefault},
		"new table with another conf_dir": {
			files{main: v2 + "cni.conf_dir = '/c'\n" + v3 + "conf_dir = '/d'"}, "either /c,/d /opt/cni/bin loopback",
		},
		"old table without a version": {files{main: old + "bin_dir = '/a'"}, aOrDefault},
		"old table in version 3":      {files{main: "version = 3\n" + old + "bin_dir = '/a'"}, aOrDefault},
		"old table with another conf_dir": {
			files{main: "version = 3\n" + old + "conf_dir = '/c'"}, "either /c,/etc/cni/net.d /opt/cni/bin loopback",
		},
		"old table with the usual directories": {files{main: "version = 3\n" + old + "bin_dir = '/opt/cni/bin/'"}, usual},
		"old table in version 4":               {files{main: "version = 4\n" + old + "bin_dir = '/a'"}, aOrDefault},
		"old table beside the new one": {
			files{main: "version = 3\n" + old + "bin_dir = '/a'\n" + v3 + "bin_dirs = ['/b']"}, aOrB,
		},
		"old table that agrees with the new one": {
			files{main: "version = 3\n" + old + "bin_dir = '/a'\n" + v3 + "bin_dirs = ['/a']"}, onlyA,
		},
		"old table in an import": {
			files{main: "version = 3\nimports = ['conf.d/*']", dropIn: "version = 3\n" + old + "bin_dirs = ['/a']"},
			aOrDefault,
		},
		"other tables and strings": {files{
			main: v2 + "x = '''\nbin_dir = \"/a\"\n'''\n[plugins.other]\nconf_dir = '/c'\n[plugins.other.more]\nbin_dir = 1",
		}, usual},
		"file that is not imported": {files{main: "version = 3", dropIn: v3 + "bin_dirs = ['/a']"}, usual},
		"imports with a cycle": {files{
			main: "version = 3\nimports = ['/etc/containerd/conf.d/*.toml', 'none/*']\n" +
				v3 + "conf_dir = '/c'\nbin_dirs = ['/old']",
			dropIn:                "imports = ['../config.toml', '../last']\n" + v3 + "bin_dirs = ['/a']",
			"etc/containerd/last": v3 + "bin_dirs = ['/b']",
		}, "/c either /old,/a,/b loopback"},
		"import that replaces the table in containerd 1": {
			files{main: "imports = ['conf.d/10.toml']\n" + v2 + "cni.bin_dir = '/a'", dropIn: v2}, aOrDefault,
		},
		"import with the only value": {
			files{main: "imports = ['conf.d/10.toml']\n" + v2, dropIn: v2 + "cni.bin_dir = '/a'"}, onlyA,
		},
		"import with other keys of the new table": {
			files{main: "version = 3\nimports = ['conf.d/*']\n" + v3 + "bin_dirs = ['/a']", dropIn: v3}, onlyA,
		},
		"missing import": {files{main: "imports = ['absent.toml']"}, "unreadable"},
		"invalid":        {files{main: "[plugins"}, "unreadable"},
		"wrong type":     {files{main: v2 + "cni.bin_dir = 1"}, "unreadable"},
		"MicroK8s": {
			files{"var/snap/microk8s/current/args/containerd.toml": v2 + "cni.bin_dir = '${SNAP_DATA}/bin'", main: ""},
			"/etc/cni/net.d /var/snap/microk8s/current/bin loopback",
		},
		"CRI-O": {files{
			"etc/crio/crio.conf":      "[crio.network]\nplugin_dirs = ['/old']\nnetwork_dir = '/c'",
			"etc/crio/crio.conf.d/10": "crio.network.plugin_dirs = ['/older']",
			"etc/crio/crio.conf.d/20/x": "[crio]\nnetwork = {plugin_dirs = ['/a/', '/b'], network_dir = ''}\n" +
				"[crio.nri]\nplugin_dirs = ['/not']",
		}, "/c either /old,/older,/a,/b"},
		"CRI-O with one list": {files{crio: "crio.network.plugin_dirs = ['/a', '/b']"}, "/etc/cni/net.d /a,/b"},
		"CRI-O's plugin_dir":  {files{crio: "crio.network.plugin_dir = '/a'"}, "/etc/cni/net.d either /a,/opt/cni/bin"},
		"CRI-O with both keys": {
			files{crio: "crio.network = {plugin_dirs = ['/a'], plugin_dir = '/b'}"}, "/etc/cni/net.d either /a,/b",
		},
	} {
		root := t.TempDir()
		for path, content := range c.files {
			require.NoError(t, os.MkdirAll(filepath.Join(root, filepath.Dir(path)), 0o755))
			require.NoError(t, os.WriteFile(filepath.Join(root, path), []byte(content), 0o600))
		}
		found := FindRuntime(root)
		got := filepath.ToSlash(describe(found.Conf) + " " + describe(found.Bin))
		switch {
		case found.File == "":
			got = "none"
		case found.Unreadable != nil:
			got = "unreadable"
		case found.RunsLoopback:
			got += " loopback"
		}
		assert.Equal(t, c.want, got, "%s: %v", name, found.Unreadable)
	}
}
