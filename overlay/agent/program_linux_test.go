package agent

import (
	"context"
	"errors"
	"flag"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
)

// These tests combine the public parts as the author of a program would.

// configureRun is the command run without the agent.
func configureRun(t *testing.T, o *options) error {
	p := o.program()
	p.Commands[0].Run = func(ctx context.Context, f *cli.Flags) error { return o.configure(ctx, f, o.validateRun) }
	return p.Dispatch(t.Context(), nil)
}

func TestInstallSeesWhatAFeatureConfigures(t *testing.T) {
	image, dir := imageWith(t, "acme"), t.TempDir()
	var kind string
	c := Config{Features: []Feature{
		{Configure: func(*Config) error { return errors.New("-license is missing") }},
		{
			Flags: func(f *flag.FlagSet) {
				f.StringVar(&kind, "kind", "acme", "")
				f.Lookup("resync").Usage += "; install lacks this flag"
			},
			Configure: func(c *Config) (err error) {
				c.Network, c.StatusFile, c.Conflist.Dir = "configured", "/run/configured/status", dir
				c.Conflist.Template, err = install.ParseTemplate(
					templateOf(`{"type": "` + kind + `", "readyFile": {{json .ReadyFile}}}`))
				return err
			},
		},
	}}

	for flags, network := range map[string]string{"-mtu=1400": "configured", "-network=given": "given"} {
		code, out := execute(t, c, "install", "-executables", image, "-bin-dir", dir+"/bin", "-replace",
			"-pod-cidrs=10.1.1.0/24", flags)
		require.Zero(t, code, out)
		assert.Contains(t, out, "-license is missing")
		assert.FileExists(t, dir+"/bin/acme")
		conflist, err := os.ReadFile(dir + "/10-cnikit.conflist")
		require.NoError(t, err)
		assert.Contains(t, string(conflist), `"name": "`+network+`"`)
		assert.Contains(t, string(conflist), `"readyFile": ""`, "no agent keeps it")
	}
}

func TestStatusAndReadySeeWhatAFeatureConfigures(t *testing.T) {
	n := newTestNode(t)
	n.start(t)
	n.await(t, func(r status.Report) bool { return r.Ready })

	c := Config{Network: filepath.Base(n.dir), Features: []Feature{{Configure: func(c *Config) error {
		c.StatusFile = n.dir + "/status"
		return errors.New("a flag of run is missing")
	}}}}
	code, out := execute(t, c, "ready")
	assert.Zero(t, code, out)
	_, out = execute(t, c, "status")
	assert.Contains(t, out, "last report: ready", "it reads the file, since this agent has another socket")

	code, _ = execute(t, c, "ready", "-status-file", n.dir+"/other")
	assert.NotZero(t, code, "the flag wins")
}

func TestDerivedValuesFollowWhatAFeatureConfigures(t *testing.T) {
	o := newOptions(Config{Node: "a", Backend: plain{}, Features: []Feature{{Configure: func(c *Config) error {
		c.Network, c.DataDir, c.Conflist.Plugin = "own", "/var/lib/own", "auto"
		return nil
	}}}}, t.Output(), t.Output())
	require.NoError(t, configureRun(t, o))
	assert.Equal(t, "/var/lib/own/.cnikit-topology-own", o.cache.Path)
}

func TestATopologyThatAnEarlierReleaseStoredStaysInUse(t *testing.T) {
	stored := filepath.Join(t.TempDir(), ".cnikit-topology-own")
	require.NoError(t, os.WriteFile(stored, nil, 0o600))
	move := Feature{Configure: func(c *Config) error {
		c.DataDir = t.TempDir()
		return nil
	}}
	c := Config{Node: "a", Network: "own", DataDir: filepath.Dir(stored), Backend: plain{}, Features: []Feature{move}}

	o := newOptions(c, t.Output(), t.Output())
	require.NoError(t, configureRun(t, o))
	assert.Equal(t, stored, o.cache.Path)
}

// The image lacks the default plugins, which the template does not want.
func TestEachCommandNamesTheMistakeInATemplate(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	for mistake, plugin := range map[string]string{
		"PodMtu":   `{"type": "acme", "mtu": {{.PodMtu}}}`,
		"Prefixes": `{"type": "acme", "six": {{json (index .Subnets 0).Prefixes}}}`,
		"jsno":     `{"type": "acme", "mtu": {{jsno .MTU}}}`,
	} {
		n := newTestNode(t)
		template := t.TempDir() + "/template"
		require.NoError(t, os.WriteFile(template, []byte(templateOf(plugin)), 0o600))
		flags := []string{"-conflist-template", template, "-executables", imageWith(t, "acme"), "-bin-dir", n.dir + "/bin"}

		code, out := execute(t, Config{}, append([]string{"install"}, flags...)...)
		assert.NotZero(t, code)
		assert.Regexp(t, `^\S+: -conflist-template=.*`+mistake, out)

		requireNamed := func() {
			for _, command := range []string{"plan", "check"} {
				out, err := n.command(t, command, flags...).CombinedOutput()
				require.Error(t, err)
				assert.Equal(t, 1, strings.Count(string(out), mistake+`"`)+strings.Count(string(out), "field "+mistake),
					"%s: %s", command, out)
				assert.NotContains(t, string(out), "lacks cnikit-i")
			}
		}
		requireNamed()

		stop := n.start(t, flags...)
		n.await(t, func(r status.Report) bool { return strings.Contains(r.Reason, mistake) })
		stop()

		present := `{"cniVersion": "1.0.0", "name": "test", "plugins": [{"type": "acme"}]}`
		require.NoError(t, os.MkdirAll(n.dir+"/conf", 0o700))
		require.NoError(t, os.WriteFile(n.dir+"/conf/10-test.conflist", []byte(present), 0o600))
		requireNamed()
	}
}

func TestAnAbsentTemplateExplainsMissingPlugins(t *testing.T) {
	_, out := execute(t, Config{}, "install", "-conflist-template", "/absent/template",
		"-executables", imageWith(t, "acme"), "-bin-dir", t.TempDir())
	assert.Regexp(t, `-conflist-template="/absent/template": .* lacks cnikit-bridge`, out)
}

func TestGCHonorsADryRunFlagOfTheProgram(t *testing.T) {
	n := newTestNode(t)
	own := Feature{Flags: func(f *flag.FlagSet) { f.Bool("dry-run", false, "") }}
	o := newOptions(Config{Node: "a", Backend: plain{}, Features: []Feature{own}}, t.Output(), t.Output())
	args := []string{"gc", "-node=a", "-dry-run", "-conf-dir", n.dir, "-data-dir", n.dir, "-result-cache", n.dir}
	_ = n.Do(func() error { return o.program().Dispatch(t.Context(), args) }) // the node has no conflist
	require.True(t, o.gc.DryRun)
}
