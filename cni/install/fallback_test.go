package install

import (
	"maps"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

const standIn = "stand-in"

func asFallback(o *ExecutablesOptions) {
	o.Names, o.Sources, o.Fallback, o.Replace = []string{standIn}, map[string]string{standIn: plugin}, true, true
}

func TestFallbackIsInstalledUpdatedAndRemoved(t *testing.T) {
	s := newSite(t)
	for _, version := range []string{"one", "two", "one"} {
		s.source(t, version)
		require.NoError(t, s.open(t, asFallback).Install(t.Context()))
		s.has(t, standIn, script(version))
		require.Len(t, s.state(t), 2)
	}
	require.NoError(t, s.open(t, asFallback).Cleanup(t.Context()))
	require.Empty(t, s.state(t))
}

func TestFallbackYields(t *testing.T) {
	theirs := func(t *testing.T, s site) { put(t, filepath.Join(s.dir, standIn), script("theirs"), 0o755) }
	installed := func(t *testing.T, s site) { require.NoError(t, s.open(t, asFallback).Install(t.Context())) }
	during := func(t *testing.T, s site) {
		e := s.open(t, asFallback)
		e.store.beforeChange = func(step string) error {
			if step == "rename" {
				theirs(t, s)
			}
			return nil
		}
		require.NoError(t, e.Install(t.Context()))
	}
	newer := func(t *testing.T, s site) { s.source(t, "two") }
	damaged := func(t *testing.T, s site) { put(t, filepath.Join(s.dir, recordFile), "{", 0o644) }
	for name, steps := range map[string][]func(*testing.T, site){
		"before":                {theirs},
		"later":                 {installed, theirs},
		"during the first copy": {during},
		"during an update":      {installed, newer, during},
		"with a damaged record": {installed, theirs, damaged},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSite(t)
			for _, step := range steps {
				step(t, s)
			}
			installed(t, s)
			s.has(t, standIn, script("theirs"))
			require.NoError(t, s.open(t, asFallback).Cleanup(t.Context()))
			s.has(t, standIn, script("theirs"))
			require.Equal(t, []string{standIn}, slices.Collect(maps.Keys(s.state(t))))

			require.NoError(t, os.Remove(filepath.Join(s.dir, standIn)))
			installed(t, s)
			require.FileExists(t, filepath.Join(s.dir, standIn))
		})
	}
}

func TestSourcesArePlainNames(t *testing.T) {
	_, err := NewExecutables("test", t.TempDir(),
		ExecutablesOptions{From: t.TempDir(), Names: []string{plugin}, Sources: map[string]string{plugin: "../x"}})
	require.ErrorContains(t, err, `sources="../x": is not a plain file name`)
}

func TestAYieldingProgramLeavesOnlyAForeignFile(t *testing.T) {
	s := newSite(t)
	install := func(replace bool) {
		e := s.open(t, func(o *ExecutablesOptions) {
			o.Names, o.Yielding, o.Replace = []string{plugin}, []string{plugin}, replace
		})
		require.NoError(t, e.Install(t.Context()))
	}
	theirs := func() { put(t, filepath.Join(s.dir, plugin), script("theirs"), 0o755) }
	s.source(t, "ours")
	require.NoError(t, os.MkdirAll(s.dir, 0o755))
	theirs()
	install(false)
	s.has(t, plugin, script("theirs"))
	install(true)
	s.has(t, plugin, script("ours"))
	theirs()
	install(false)
	s.has(t, plugin, script("ours"))
}
