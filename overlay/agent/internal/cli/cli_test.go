package cli

import (
	"bytes"
	"context"
	"flag"
	"log/slog"
	"runtime"
	"runtime/debug"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestTheLogLimitsRepeats(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		log := NewLog(&out, "text", slog.LevelInfo)
		for i := range 200 {
			log.Warn("equal", "key", 1)
			log.With("key", i).Info("similar")
		}
		log.Warn("equal", "key", 2)
		assert.Equal(t, equalLines+1, strings.Count(out.String(), "msg=equal"))
		assert.Equal(t, similarLines, strings.Count(out.String(), "msg=similar"))
		out.Reset()
		time.Sleep(logWindow)
		log.Warn("equal", "key", 1)
		assert.Regexp(t, "^.*WARN.*message=equal lines=190\n.*INFO.*message=similar lines=80\n.*msg=equal key=1\n$",
			out.String())
	})
}

func TestALogCanLimitOnlyFaults(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		log := LimitOnlyFaults(NewLog(&out, "text", slog.LevelInfo)).With("key", 1)
		for range 200 {
			log.Warn("fault")
			log.Info("packet")
		}
		assert.Equal(t, equalLines, strings.Count(out.String(), "msg=fault"))
		assert.Equal(t, 200, strings.Count(out.String(), "msg=packet"))
	})
}

func TestVersion(t *testing.T) {
	built := " " + runtime.Version() + " " + runtime.GOOS + "/" + runtime.GOARCH
	for want, info := range map[string]*debug.BuildInfo{
		"cnikit-agent" + built:         nil,
		"cnikit-agent (devel)" + built: {Main: debug.Module{Version: "(devel)"}},
		"cnikit-agent v1.2.3 commit abc with changes" + built: {
			Main: debug.Module{Version: "v1.2.3"}, Settings: []debug.BuildSetting{
				{Key: "vcs.revision", Value: "abc"}, {Key: "vcs.modified", Value: "true"},
			},
		},
		"cnikit-agent v1.2.3 commit abc" + built: {Main: debug.Module{Version: "v1.2.3"}, Settings: []debug.BuildSetting{
			{Key: "vcs.modified", Value: "false"}, {Key: "vcs.revision", Value: "abc"},
		}},
	} {
		assert.Equal(t, want, Version("cnikit-agent", "", info))
	}
	assert.Equal(t, "cnikit-agent abc-dirty"+built,
		Version("cnikit-agent", "abc-dirty", &debug.BuildInfo{Main: debug.Module{Version: "(devel)"}}))
}

func TestDefaultsPrecedeArgumentsThatAreSetOnce(t *testing.T) {
	var list Prefixes
	var on bool
	p := Program{Commands: []Command{{
		Name: "look",
		Flags: func(f *Flags) {
			f.Var(&list, "list", "")
			f.BoolVar(&on, "on", false, "")
		},
		Defaults: func(_ context.Context, given map[string]string) []string {
			assert.Equal(t, map[string]string{"on": "true", "list": "10.2.0.0/16"}, given)
			return []string{"-list=10.1.0.0/16", "-on=false"}
		},
		Run: func(context.Context, *Flags) error { return nil },
	}}}
	require.NoError(t, p.Dispatch(t.Context(), []string{"-on", "-list", "10.2.0.0/16"}))
	assert.Equal(t, "10.1.0.0/16 10.2.0.0/16", list.String())
	assert.True(t, on)
}

func TestHelpGroupsFlagsByTitle(t *testing.T) {
	define := func(name string) func(*flag.FlagSet) {
		return func(f *flag.FlagSet) { f.Bool(name, false, "help") }
	}
	var out strings.Builder
	p := Program{Name: "p", Stdout: &out, Commands: []Command{{Name: "c", Text: "Text.", Flags: func(f *Flags) {
		f.Group("Hidden", define("hidden"))
		f.Hide()
		f.Group("Second", define("zz"))
		f.Group("Empty", nil)
		f.Group("First", define("bb"))
		f.Group("Second", define("aa"))
	}}}}
	require.Equal(t, ExitOK, p.Execute(t.Context(), []string{"help", "c"}))
	assert.Equal(t, "Usage: p c Text. Second: -aa help -zz help First: -bb help",
		strings.Join(strings.Fields(out.String()), " "))
}
