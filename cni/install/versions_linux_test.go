package install

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
)

// speaker creates a plugin that only answers VERSION, and records the calls.
func speaker(t *testing.T, dir, name, versions string) {
	t.Helper()
	script := fmt.Sprintf(`#!/bin/sh
[ "$CNI_COMMAND" = VERSION ] || exit 1
echo %s >> %s/asked
echo '{"cniVersion":"1.0.0","supportedVersions":[%s]}'
`, name, dir, versions)
	require.NoError(t, WriteFile(filepath.Join(dir, name), File{Content: []byte(script), Mode: 0o755}))
}

// TestVersionsThatAllPluginsSpeak uses plugins of several ages in several places of a conflist.
func TestVersionsThatAllPluginsSpeak(t *testing.T) {
	dir := t.TempDir()
	speaker(t, dir, "new", `"0.4.0","1.0.0","1.1.0"`)
	speaker(t, dir, "old", `"0.3.1","0.4.0","1.0.0"`)
	speaker(t, dir, "ancient", `"0.3.1","0.4.0"`)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "mute"), []byte("#!/bin/sh\nexit 1\n"), 0o755))
	const both = `"cniVersion":"1.0.0","cniVersions":["1.0.0","1.1.0"]`
	for _, c := range []struct{ head, plugins, want, reason string }{
		{both, `{"type":"new","ipam":{"type":"new"}},{"type":"new"}`, both, ""},
		{
			both, `{"type":"new"},{"type":"old"}`, `"cniVersion":"1.0.0","cniVersions":["1.0.0"]`,
			`plugin "old" does not support CNI 1.1.0`,
		},
		{both, `{"type":"new","ipam":{"type":"old"}}`, `"cniVersion":"1.0.0","cniVersions":["1.0.0"]`, "old"},
		{
			both, `{"type":"new","delegate":{"type":"new","ipam":{"type":"old"}}}`,
			`"cniVersion":"1.0.0","cniVersions":["1.0.0"]`, "old",
		},
		{both, `{"type":"new"},{"type":"missing"}`, `"cniVersion":"1.0.0","cniVersions":["1.0.0"]`, "no such file"},
		{both, `{"type":"new"},{"type":"mute"}`, `"cniVersion":"1.0.0","cniVersions":["1.0.0"]`, "does not answer VERSION"},
		{both, `{"type":"new"},{"type":"ancient"}`, `"cniVersion":"0.4.0","cniVersions":["0.4.0"]`, "ancient"},
		{`"cniVersion":"1.1.0"`, `{"type":"old"}`, `"cniVersion":"1.0.0"`, "old"},
		{`"cniVersion":"1.0.0"`, `{"type":"old"}`, `"cniVersion":"1.0.0"`, ""},
		{
			`"cniVersion":"1.1.0","cniVersions":["0.4.0","1.1.0"]`, `{"type":"old"}`,
			`"cniVersion":"0.4.0","cniVersions":["0.4.0"]`, "old",
		},
	} {
		versions := NewVersions(func(string) string { return dir })
		got, errs := versions.Agree(t.Context(),
			[]byte(`{"name":"n",`+c.head+`,"big":12345678901234567890,"plugins":[`+c.plugins+`]}`))
		require.JSONEq(t, `{"name":"n",`+c.want+`,"big":12345678901234567890,"plugins":[`+c.plugins+`]}`, string(got))
		require.Contains(t, string(got), "12345678901234567890")
		require.Contains(t, fmt.Sprint(errs), c.reason)
		require.Equal(t, c.reason == "", len(errs) == 0, "%v", errs)
	}
}

func TestPluginsAreAskedOnceForEachFile(t *testing.T) {
	dir := t.TempDir()
	asked := func() int {
		data, _ := os.ReadFile(filepath.Join(dir, "asked"))
		return strings.Count(string(data), "\n")
	}
	versions := NewVersions(func(string) string { return dir })
	agree := func() string {
		got, _ := versions.Agree(t.Context(),
			[]byte(`{"cniVersion":"1.0.0","cniVersions":["1.0.0","1.1.0"],"name":"n","plugins":[{"type":"p"}]}`))
		return string(got)
	}
	speaker(t, dir, "p", `"1.0.0"`)
	require.NotContains(t, agree(), "1.1.0")
	require.NotContains(t, agree(), "1.1.0")
	require.Equal(t, 1, asked())
	speaker(t, dir, "p", `"1.0.0","1.1.0"`)
	require.Contains(t, agree(), "1.1.0")
	require.Contains(t, agree(), "1.1.0")
	require.Equal(t, 2, asked())

	speaker(t, dir, "p", "")
	for range 3 {
		require.NotContains(t, agree(), "1.1.0")
	}
	require.Equal(t, 3, asked(), "it has no answer")
	versions.now = func() time.Time { return time.Now().Add(maxVersionPause) }
	agree()
	require.Equal(t, 4, asked(), "it may have one later")
}

// A stall of the host must not cost the network STATUS and GC for long, but a plugin that hangs delays each attempt.
func TestThePausesAfterAFailedVersionGrow(t *testing.T) {
	dir := t.TempDir()
	speaker(t, dir, "p", "")
	versions := NewVersions(func(string) string { return dir })

	var elapsed time.Duration
	versions.now = func() time.Time { return time.Time{}.Add(elapsed) }

	attemptsUntil := func(end time.Duration) (seconds []int) {
		for ; elapsed < end; elapsed += 5 * time.Second {
			versions.Agree(t.Context(), []byte(`{"cniVersion":"1.1.0","name":"n","plugins":[{"type":"p"}]}`))
			if os.Remove(filepath.Join(dir, "asked")) == nil {
				seconds = append(seconds, int(elapsed.Seconds()))
			}
		}
		return seconds
	}
	require.Equal(t, []int{0, 15, 45, 105, 225, 465, 945, 1545, 2145}, attemptsUntil(40*time.Minute))

	speaker(t, dir, "p", " ")
	require.Equal(t, []int{2400, 2415, 2445}, attemptsUntil(41*time.Minute), "a new file starts with short pauses")
}

func TestAPluginThatCannotBeSeenSpeaksNoNewVersion(t *testing.T) {
	got, errs := NewVersions(func(string) string { return "" }).Agree(t.Context(),
		[]byte(`{"cniVersion":"1.0.0","cniVersions":["1.0.0","1.1.0"],"name":"n","plugins":[{"type":"p"}]}`))
	require.NotContains(t, string(got), "1.1.0")
	require.ErrorContains(t, errs[0], `plugin "p" cannot be asked`)
}

type failingHandler struct{}

func (failingHandler) Handle(context.Context, cni.Invocation) ([]byte, error) {
	return nil, errors.New("broken")
}

func TestABuiltinPluginWithoutAnAnswerCountsAsOld(t *testing.T) {
	versions := NewVersions(func(string) string { return "" })
	versions.Builtin = cni.Builtin{"mine": failingHandler{}}

	agreed, errs := versions.Agree(t.Context(), []byte(`{"cniVersion":"1.1.0","name":"net","plugins":[{"type":"mine"}]}`))
	require.ErrorContains(t, errors.Join(errs...), `"mine" does not answer VERSION`)
	require.JSONEq(t, `{"cniVersion":"1.0.0","name":"net","plugins":[{"type":"mine"}]}`, string(agreed))
}
