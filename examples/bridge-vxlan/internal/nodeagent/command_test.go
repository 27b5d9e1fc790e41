package nodeagent

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay/agent"
)

// execute runs a command in this process.
func execute(ctx context.Context, args ...string) (code int, stdout, stderr string) {
	var out, errs strings.Builder
	code = agent.Execute(ctx, config(""), args, &out, &errs)
	return code, out.String(), errs.String()
}

func TestProgram(t *testing.T) {
	t.Setenv("NODE_NAME", "")
	for name, c := range map[string]struct {
		args           []string
		code           int
		stdout, stderr string
	}{
		"help is not a failure":         {[]string{"-h"}, 0, "Usage: cnikit-agent [command] [flags]\n", ""},
		"help/by name":                  {[]string{"help"}, 0, "  uninstall   undo run and install on this host\n", ""},
		"help/of a command":             {[]string{"help", "install"}, 0, "Usage: cnikit-agent install [flags]\n", ""},
		"help/asked of the command":     {[]string{"uninstall", "-help"}, 0, "Usage: cnikit-agent uninstall [flags]\n", ""},
		"help/of run, which has a name": {[]string{"run", "-h"}, 0, "  -topology file\n", ""},
		"help/of one without flags":     {[]string{"wait", "-h"}, 0, "Usage: cnikit-agent wait\n\n", ""},
		"help/of help":                  {[]string{"help", "help"}, 0, "Commands:\n", ""},
		"help/of nothing": {
			[]string{"help", "me"}, 1, "",
			"cnikit-agent: command \"me\": is not known; use run, install, uninstall, status, plan, check, gc, " +
				"ready, wait, echo, version, explain, cleanup, public-key, rotate-key or help\n",
		},
		"help/of too much": {
			[]string{"help", "run", "install"}, 1, "",
			"cnikit-agent: argument \"install\": is unexpected; help takes one command\n",
		},
		"an unknown command is reported": {
			[]string{"remove"}, 1, "",
			"cnikit-agent: command \"remove\": is not known; " +
				"use run, install, uninstall, status, plan, check, gc, ready, wait, echo, version, explain, cleanup, " +
				"public-key, rotate-key or help\n",
		},
		"run is the default": {
			nil, 1, "", "cnikit-agent: -node=\"\": is empty; " +
				"set it to this node's name, or set the environment variable NODE_NAME; see \"cnikit-agent help run\"\n",
		},
		"a bad value is reported in one line": {
			[]string{"-mtu", "many"}, 1, "",
			"cnikit-agent: invalid value \"many\" for flag -mtu: it is not a whole number; see \"cnikit-agent help run\"\n",
		},
		"an impossible value is reported in one line": {
			[]string{"run", "-node", "a", "-vni", "0"}, 1, "",
			"cnikit-agent: -vni=0: not a VXLAN network identifier; use 1 to 16777215\n",
		},
	} {
		t.Run(name, func(t *testing.T) {
			code, stdout, stderr := execute(t.Context(), c.args...)
			assert.Equal(t, c.code, code)
			assert.Contains(t, stdout, c.stdout)
			assert.Equal(t, c.stdout == "", stdout == "")
			assert.Equal(t, c.stderr, stderr)
			assert.NotRegexp(t, `Flags:\s*$`, stdout)
		})
	}
}

// The environment of a pod must not change the help.
func TestHelpIsTheSameEverywhere(t *testing.T) {
	_, here, _ := execute(t.Context(), "help", "run")
	t.Setenv("NODE_NAME", "worker-7")
	_, there, _ := execute(t.Context(), "help", "run")
	assert.Equal(t, here, there)
	assert.Contains(t, there, "\nVXLAN:\n  -checksum-offload\n")
}

func TestWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, end := context.WithCancel(t.Context())
		code, stdout, stderr := -1, "", ""
		go func() { code, stdout, stderr = execute(ctx, "wait") }()
		synctest.Wait()
		require.Equal(t, -1, code, "it stays")
		end()
		synctest.Wait()
		require.Zero(t, code)
		require.Empty(t, stdout+stderr)
	})
}
