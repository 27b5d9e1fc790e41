package agent

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/examples/bridge-vxlan/plugins"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/overlaytest"
)

const chainProgram = "shop"

// record appends a line to the file in which a test follows the steps of its pods.
func record(file string, step ...any) error {
	f, err := os.OpenFile(file, os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	_, err = fmt.Fprintln(f, step...)
	return errors.Join(err, f.Close())
}

// recorder returns a plugin that records its ADDs and DELs.
func recorder() cni.Handler {
	type config struct {
		Steps         string
		RuntimeConfig struct{ Color string }
	}
	return cni.Plugin[config]{
		Type: "recorder",
		Add: func(_ context.Context, r *cni.Request[config]) (*cni.Result, error) {
			return r.PrevResult, record(r.Config.Steps, "ADD", r.Config.RuntimeConfig.Color)
		},
		Del:   func(_ context.Context, r *cni.Request[config]) error { return record(r.Config.Steps, "DEL") },
		Check: cni.NoState[config], GC: cni.NoState[config], Status: cni.Ready[config],
	}.Handler()
}

// runChainProgram is an agent with a chained plugin. The flag -unchained makes it a release without that plugin.
func runChainProgram() {
	var steps string
	var unchained bool
	Main(Config{
		Program: chainProgram, Network: "test", Backend: plain{}, Serve: Services{Notices: true},
		Plugins: plugins.For(chainProgram),
		Conflist: Conflist{Chain: []ChainedPlugin{
			{Type: "shop-recorder", Handler: recorder(), Capabilities: []string{"color"}},
		}},
		Features: []Feature{{
			Flags: func(f *flag.FlagSet) { f.BoolVar(&unchained, "unchained", false, "") },
			Configure: func(c *Config) error {
				steps = c.DataDir + "/steps"
				c.Conflist.Chain[0].Config = map[string]string{"steps": steps}
				if unchained {
					c.Conflist.Chain = nil
				}
				return nil
			},
			Start: func(*Node) (Hooks, error) {
				return Hooks{PodAdded: func(context.Context, server.Attachment) error { return record(steps, "PodAdded") }}, nil
			},
		}},
	})
}

// awaitPlugins waits until the runtime would run these plugins, and returns their list.
func (n testNode) awaitPlugins(t *testing.T, want ...string) (list *chain.List) {
	t.Helper()
	require.EventuallyWithT(t, func(t *assert.CollectT) {
		var err error
		list, err = chain.LoadNetwork(n.dir+"/conf", "test")
		require.NoError(t, err)

		var types []string
		for _, p := range list.Plugins {
			types = append(types, p.Type)
		}
		require.Equal(t, want, types)
	}, rig.Patience, 10*time.Millisecond)
	return list
}

func TestAChainedPluginFromInstallationToUninstall(t *testing.T) {
	t.Parallel()
	for _, plugin := range []string{"bridge", "ptp"} {
		t.Run(plugin, func(t *testing.T) {
			cnitest.Need(t, "nft_fib")
			n, flags := newProgramNode(t, chainProgram)
			flags = append(flags, "-plugin="+plugin)
			first := "shop-" + plugin

			out, _ := n.command(t, "plan", flags...).CombinedOutput() // changes are an exit code
			assert.Contains(t, string(out), "shop-recorder")
			stop := n.start(t, flags...)
			n.await(t, isSettled)
			list := n.awaitPlugins(t, first, "shop-recorder", "shop-portmap")
			assert.Equal(t, "1.1.0", list.Version())
			claimed, _ := filepath.Glob(n.bin() + "/cnikit-*")
			assert.Empty(t, claimed)

			// Other programs add an entry and a drop-in.
			path := n.dir + "/conf/10-test.conflist"
			text, err := os.ReadFile(path)
			require.NoError(t, err)
			withMesh := strings.Replace(string(text), "}\n  ]", "}, {\"type\": \"mesh\"}\n  ]", 1)
			for _, name := range []string{"mesh", "drop-in"} {
				script := "#!/bin/sh\necho '{\"cniVersion\": \"1.1.0\", \"supportedVersions\": [\"1.0.0\", \"1.1.0\"]}'\n"
				require.NoError(t, os.WriteFile(filepath.Join(n.bin(), name), []byte(script), 0o755))
			}
			require.NoError(t, os.WriteFile(path+".new", []byte(withMesh), 0o600))
			require.NoError(t, os.Rename(path+".new", path))
			require.NoError(t, os.Mkdir(n.dir+"/conf/test", 0o755))
			require.NoError(t, os.WriteFile(n.dir+"/conf/test/a.conf", []byte(`{"type": "drop-in"}`), 0o600))
			list = n.awaitPlugins(t, first, "shop-recorder", "shop-portmap", "mesh", "drop-in")

			runner := n.machine.Runner(t, n.bin(), n.dir+"/cache")
			pod := chain.Attachment{
				ContainerID: "pod", NetNS: rig.NewNamespace(t).Path(), IfName: "eth0",
				Capabilities: map[string]any{"color": "red"},
			}
			_, err = runner.Add(t.Context(), list, pod)
			require.NoError(t, err)
			assert.Equal(t, "PodAdded\nADD red\n", n.steps(t))

			// The runtime deletes a pod with the conflist of its ADD.
			stop()
			stop = n.start(t, append(flags, "-unchained")...)
			n.awaitPlugins(t, first, "shop-portmap", "mesh", "drop-in")
			n.await(t, func(r status.Report) bool { return r.Ready })
			require.NoError(t, runner.Del(t.Context(), list, pod))
			assert.Contains(t, n.steps(t), "DEL")

			stop()
			out, err = n.command(t, "uninstall", "-bin-dir", n.bin()).CombinedOutput()
			require.NoError(t, err, "%s", out)
			left, _ := filepath.Glob(n.bin() + "/shop-*")
			assert.Empty(t, left)
		})
	}
}

func (n testNode) steps(t *testing.T) string {
	text, err := os.ReadFile(n.dir + "/steps")
	require.NoError(t, err)
	return string(text)
}

// An init container installs the plugins, and the agent only sees the runtime's directory.
func TestAChainedPluginThatTheInstallerOmitsIsReported(t *testing.T) {
	t.Parallel()
	n := overlaytest.Nodes(t, 1, filepath.Join(linksToSelf(t, chainProgram), chainProgram))[0]
	check := func() string {
		out, _ := n.Run("check", "-node=a") // the node has other faults
		return out
	}
	assert.NotContains(t, check(), "shop-recorder", "nothing shows where the plugins are")

	out, err := n.Run("install", "-plugin=ptp")
	require.NoError(t, err, out)
	assert.NotContains(t, check(), "shop-recorder")
	assert.NotContains(t, check(), codes.UnmarkedLinks, "the standard plugins mark their links under any name")

	require.NoError(t, os.Remove(n.Path("/opt/cni/bin/shop-recorder")))
	assert.Contains(t, check(), "/opt/cni/bin lacks shop-recorder")
}

func TestAMistakeInTheChainStopsEachCommandBeforeItWrites(t *testing.T) {
	late := Feature{Configure: func(c *Config) error {
		c.Conflist.Chain = []ChainedPlugin{{Type: "late", Handler: recorder()}}
		return nil
	}}

	for want, c := range map[string]Config{
		`Conflist.Chain[0].Type="": is empty`:                         {Conflist: Conflist{Chain: []ChainedPlugin{{}}}},
		`Conflist.Chain[0].Type="late": has a handler from a feature`: {Features: []Feature{late}},
	} {
		dir := t.TempDir()
		c.Node, c.Backend, c.DataDir, c.Conflist.Dir = "a", plain{}, dir+"/data", dir+"/conf"
		c.Executables = Executables{Dir: dir + "/bin", From: imageWith(t, "cnikit-bridge", "cnikit-ptp", "cnikit-ipam")}

		for _, command := range []string{"install", "plan", "check", "run"} {
			code, out := execute(t, c, command)
			require.Equal(t, 1, code, command)
			require.Contains(t, out, want, command)
		}
		written, err := os.ReadDir(dir)
		require.NoError(t, err)
		assert.Empty(t, written)
	}
}

func TestPluginsForAnotherProgramAreExplained(t *testing.T) {
	c := Config{Program: "mine", Plugins: plugins.For("yours")}
	code, out := execute(t, c, "install", "-executables", t.TempDir(), "-bin-dir", t.TempDir())
	assert.Equal(t, 1, code)
	assert.Contains(t, out, `for a program "yours", but Config.Program is "mine"`)
}
