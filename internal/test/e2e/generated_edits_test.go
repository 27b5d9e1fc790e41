package e2e

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

const goTest = "go test ./..."

// newAuthor works in a new project with the name "mine". The kind "mesh" is a plugin after
// docs/sdk/write-a-plugin.md#read-the-pod.
func newAuthor(t *testing.T, kind string) *operator {
	if kind == "mesh" {
		author := newAuthor(t, "plugin")
		author.shell(t, guideStep(t, "With the API"))
		return author
	}

	dir := filepath.Join(t.TempDir(), "mine")
	vars := map[string]string{"PROJECT": dir, "CGO_ENABLED": "0", "CNIKIT_SCALE": ""}
	author := &operator{dir: root, tools: t.TempDir(), vars: vars}
	// Go caches no result that depends on a new file.
	author.shell(t, `go run ./examples/cnikit-init `+kind+` example.com/acme/mine "$PROJECT"
		find "$PROJECT" -exec touch -d yesterday {} +`)
	author.dir = dir
	return author
}

func fileText(t *testing.T, dir, file string) string {
	text, err := os.ReadFile(filepath.Join(dir, file))
	require.NoError(t, err)
	return string(text)
}

// edit changes a file until the test ends. It then also restores the time, so that cached results are valid again.
func (o *operator) edit(t *testing.T, file, from, to string) {
	path, text := filepath.Join(o.dir, file), fileText(t, o.dir, file)
	info, err := os.Stat(path)
	require.NoError(t, err)
	require.Contains(t, text, from)

	require.NoError(t, os.WriteFile(path, []byte(strings.Replace(text, from, to, 1)), 0))
	t.Cleanup(func() {
		require.NoError(t, os.WriteFile(path, []byte(text), 0))
		require.NoError(t, os.Chtimes(path, time.Time{}, info.ModTime()))
	})
}

func TestGeneratedTestsFindMistakes(t *testing.T) {
	testenv.Soak(t, "generated")
	testenv.Root(t)
	for kind, mistakes := range map[string][]struct{ name, file, from, to string }{
		"plugin": {
			{"another type", "main.go", `Type: "mine"`, `Type: "yours"`},
			{"a lost result", "main.go", "return result,", "return &cni.Result{DNS: result.DNS},"},
			{"no installer", "main.go", "dropin.Main(plugin().Type, ", "_ = dropin.Main; cni.Main("},
			{"an empty ADD", "main.go", "r.Config.apply(pod)", "nil"},
			{"an empty CHECK", "main.go", "Check: check", "Check: cni.NoState[config]"},
			{"a CHECK that repairs", "main.go", "Config.verify", "Config.apply"},
			{"no validation", "config.go", ") Validate()", ") validate()"},
			{"a typo in a key", "mine.yaml", `"sysctls"`, `"sysctl"`},
			{"a typo in a sysctl", "mine.yaml", "keepalive", "keep_alive"},
			{"no host network", "mine.yaml", "hostNetwork: true", ""},
			{"another directory for plugins", "mine.yaml", "{path: /opt/cni/bin", "{path: /opt/cni"},
			{"no capability", "mine.yaml", "[DAC_OVERRIDE]", "[]"},
			{"a probe that always passes", "mine.yaml", "[mine, ready]", "[mine]"},
		},
		"mesh": {
			{"any account's token", "mine.yaml", "resourceNames: [mine-reader], ", ""},
			{"a renamed DaemonSet", "mine.yaml", "  name: mine\n", "  name: other\n"},
			{"only IPv4 inbound", "main.go", "inbound meta", "inbound meta nfproto ipv4 meta"},
			{"only IPv4 outbound", "main.go", "outbound oif", "outbound meta nfproto ipv4 oif"},
			{"an exempt group", "main.go", "skuid", "skgid"},
			{"more exempt users", "main.go", "skuid !=", "skuid <"},
			{"a fixed user", "main.go", "Port, user)", "Port, 1337)"},
		},
		"main-plugin": {
			{"no route to the pod", "main.go", "AddRoutes(routes...)", "AddRoutes(routes[:0]...)"},
			{"an ignored MTU", "main.go", "MTU: r.Config.MTU", ""},
			{"a typo in the conflist", "10-mine.conflist", `"routes"`, `"route"`},
		},
		"network": {
			{"an agent that does not start", "main.go", "Program:", "MTU: 1, Program:"},
			{"no host ports", "main.go", "agent.Main(", `delete(all, name+"-portmap"); agent.Main(`},
			{"plugins of another name", "cmd/mine-plugins/main.go", `name = "mine"`, `name = "yours"`},
			{"no rule for Nodes", "mine.yaml", "[nodes]", "[node]"},
			{"no host network", "mine.yaml", "hostNetwork: true", ""},
			{"another directory for plugins", "mine.yaml", "{path: /opt/cni/bin", "{path: /opt/cni"},
			{"no small executable", "Dockerfile", "COPY bin/mine-plugins", "#"},
			{"an uninstaller that does nothing", "uninstall.yaml", "[uninstall]", "[version]"},
		},
		"extension": {
			{"a typo in the entrypoint", "filter.go", `"to_pod"`, `"to-pod"`},
			{"a stale object", "bpf/ports.c", "return ", "return 1 + "},
			{"no capability", "mine.yaml", "add: [BPF]", "add: []"},
		},
	} {
		t.Run(kind, func(t *testing.T) {
			author := newAuthor(t, kind)
			t.Log(author.shell(t, goTest))
			for _, m := range mistakes {
				t.Run(m.name, func(t *testing.T) {
					author.edit(t, m.file, m.from, m.to)
					out, _ := author.execute(t, goTest)
					require.Contains(t, out, "--- FAIL")
				})
			}
		})
	}
}

func TestGeneratedTestsFindTheWrongInstaller(t *testing.T) {
	testenv.Soak(t, "generated")
	author := newAuthor(t, "mesh")
	author.edit(t, "mine.yaml", "- -config", "- -token-lifetime=2h\n            - -config")
	author.shell(t, goTest)

	author.edit(t, "main.go", "import (", `import ("github.com/cnikit/cnikit/cni/dropin"`)
	author.edit(t, "main.go", "kubepod.Main", "dropin.Main")
	out, err := author.execute(t, goTest)
	require.Error(t, err)
	require.Contains(t, out, "must call kubepod.Main")
}

func TestGeneratedImageHasNoStaleObject(t *testing.T) {
	testenv.Soak(t, "generated")
	author := newAuthor(t, "extension")
	author.edit(t, "bpf/ports.c", "return ", "return 1 + ")
	out, err := author.execute(t, "make image DOCKER=true")
	require.Error(t, err)
	require.Contains(t, out, "go generate")
	require.NoFileExists(t, filepath.Join(author.dir, "bin/mine"))
}

func TestGeneratedExtensionAcceptsAPostHook(t *testing.T) {
	testenv.Soak(t, "generated")
	testenv.Root(t)
	author := newAuthor(t, "extension")
	author.edit(t, "bpf/ports.c", "char _license",
		`SEC("tc") int after(struct __sk_buff *skb, int verdict) { return verdict == 7 ? TYPO : -1; } char _license`)
	author.shell(t, "if go generate; then exit 1; fi; go vet .") // the objects survive a compile error

	author.edit(t, "bpf/ports.c", "TYPO", "TC_ACT_SHOT")
	author.edit(t, "bpf/ports.c", `#include "bpf.h"`,
		"#include <linux/bpf.h>\n#include <linux/pkt_cls.h>\n#include <bpf/bpf_helpers.h>")
	author.edit(t, "filter.go", `Program: "filter"}`,
		`Program: "filter"}, extension.Hook{Entrypoint: name, Kind: datapath.Post, Program: "after"}`)
	author.shell(t, "go generate; "+goTest)
}

// The project's tests cover host ports, policies and uninstall, and must pass after each step that a guide shows.
func TestGeneratedNetworkFollowsTheGuides(t *testing.T) {
	testenv.Soak(t, "generated")
	testenv.Root(t)
	const backend = "gateways/backend.go"
	author := newAuthor(t, "network")
	direct := find(t, `(routed\.New.*)`, fileText(t, author.dir, backend))

	t.Run("one more plugin", func(t *testing.T) {
		author.edit(t, "main.go", `Plugin: "ptp"`,
			`Plugin: "ptp", Chain: []agent.ChainedPlugin{{Type: name + "-extra", Handler: loopback.Plugin().Handler()}}`)
		author.edit(t, "main.go", "import (", `import ("github.com/cnikit/cnikit/cni/loopback"`)
		author.edit(t, "main_linux_test.go", "defer listener.Close()", `defer listener.Close()
			list, _ := os.ReadFile(two.Path("/etc/cni/net.d/10-mine.conflist"))
			require.Regexp(t, "(?s)mine-ptp.*mine-extra.*mine-portmap", string(list))`)
		author.shell(t, "go test .")
	})

	t.Run("a tunnel", func(t *testing.T) {
		code := find(t, "(?s)(func newVXLAN.*?)```", fileText(t, root, "docs/sdk/write-a-backend.md"))
		author.edit(t, backend, direct, "newVXLAN(7)")
		author.edit(t, backend, "// nextHop", code+"// nextHop")
		author.edit(t, backend, "import (", `import ("github.com/vishvananda/netlink"`)
		author.shell(t, goTest)
	})

	t.Run("the built-in VXLAN", func(t *testing.T) {
		author.edit(t, backend, direct, find(t, `(vxlan\.New.*)`, fileText(t, author.dir, "README.md")))
		author.edit(t, backend, "overlay/routed", "overlay/vxlan")
		author.shell(t, goTest)
	})
}

func TestGeneratedNetworkTakesAProduct(t *testing.T) {
	testenv.Soak(t, "generated")
	testenv.BPF(t)
	const generate = "cnikit-init@main network example.com/acme/metered ../project"
	guide := fileText(t, root, "docs/sdk/build-a-product.md")
	steps := find(t, "(?s)## Deploy it\n.*?"+regexp.QuoteMeta(generate)+"\n(.*?)```", guide)

	dir := t.TempDir()
	vars := map[string]string{"DIR": dir, "CGO_ENABLED": "0", "CNIKIT_SCALE": ""}
	author := &operator{dir: root, tools: t.TempDir(), vars: vars}
	author.shell(t, `go run ./examples/cnikit-init network example.com/acme/metered "$DIR/project"
		cp -r examples/metered-network "$DIR/metered" && cd "$DIR/metered"
		`+steps)
	author.dir = filepath.Join(dir, "project")

	author.edit(t, "metered.yaml", find(t, "replace `(.*?)` with", guide), find(t, "` with `(.*?)` there", guide))
	author.edit(t, "metered.yaml", "- NET_RAW", "- SYS_ADMIN\n                - NET_RAW")
	author.edit(t, "metered.yaml", "args: [run, ", "args: [run, -extension-link, ")
	out, err := author.execute(t, "go test -failfast .")
	require.Error(t, err, "the container lacks the node's bpffs")
	require.Contains(t, out, "not in a bpf file system")

	row := func(to string) string { return find(t, "\\| `(.*)` \\| "+to+" \\|", guide) }
	author.edit(t, "metered.yaml", "volumes:\n", "volumes:\n        - "+row("the volumes")+"\n")
	author.edit(t, "metered.yaml", "volumeMounts:\n", "volumeMounts:\n            - "+row("the mounts")+"\n")
	author.edit(t, "metered.yaml", "args: [run, ", "args: [run, "+row("the arguments")+", ")
	author.shell(t, goTest)
}
