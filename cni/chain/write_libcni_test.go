package chain

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
)

// The tests in internal/test/interop roll back to the real libraries. These tests have the rare cases.

// writingLibcni returns a kit with LibcniDirs, and libcni's directory of results, which does not exist yet.
func writingLibcni(t *testing.T, plugins map[string]script) (k *kit, results string) {
	k = newKit(t, false, plugins)
	k.LibcniDirs = []string{filepath.Join(t.TempDir(), "cni"), t.TempDir()}
	return k, filepath.Join(k.LibcniDirs[0], "results")
}

func namesIn(t *testing.T, dir string) (names []string) {
	t.Helper()
	files, err := readDir(dir)
	require.NoError(t, err)
	for _, f := range files {
		names = append(names, f.Name())
	}
	return names
}

func TestWriteLibcni(t *testing.T) {
	k, results := writingLibcni(t, map[string]script{"a": nil})
	l := conflist(t, "1.0.0", "a")
	dirs := k.LibcniDirs
	k.LibcniDirs = nil
	require.NoError(t, k.attach(t.Context(), l, "earlier"))
	assert.NoDirExists(t, results)

	k.LibcniDirs = dirs
	require.NoError(t, k.attach(t.Context(), l, "later"))
	require.NoError(t, k.Check(t.Context(), l, Attachment{ContainerID: "earlier", IfName: "eth0"}))
	require.NoError(t, k.GC(t.Context(), l, []cni.Attachment{
		{ContainerID: "earlier", IfName: "eth0"}, {ContainerID: "later", IfName: "eth0"},
	}))
	assert.Equal(t, []string{"net@earlier@eth0.json"}, namesIn(t, k.cache().dir))
	assert.Equal(t, []string{"net-later-eth0"}, namesIn(t, results))
	assert.Empty(t, namesIn(t, k.LibcniDirs[1]))
	require.ErrorIs(t, k.attach(t.Context(), l, "later"), ErrAttached)

	file, err := os.Stat(filepath.Join(results, "net-later-eth0"))
	require.NoError(t, err)
	assert.Equal(t, os.FileMode(0o600), file.Mode())

	assert.Equal(t, []string{"net/earlier/eth0", "net/later/eth0"}, k.keys())
	require.NoError(t, k.GC(t.Context(), l, nil))
	assert.Empty(t, k.keys())
}

// Later releases must read the file, and so must every libcni.
func TestWriteLibcniFormat(t *testing.T) {
	k, results := writingLibcni(t, map[string]script{"a": nil})
	a := pod()
	a.Args, a.Capabilities = cni.Args{{Key: "K", Value: "v"}}, map[string]any{"mac": "02:00:00:00:00:01"}
	l := parsed(t, `{"cniVersion":"1.0.0","cniVersions":["1.0.0","1.1.0"],"name":"net","plugins":[{"type":"scripted-a"}]}`)
	_, err := k.Add(t.Context(), l, a)
	require.NoError(t, err)

	data, err := os.ReadFile(filepath.Join(results, "net-c1-eth0"))
	require.NoError(t, err)
	golden(t, "libcni-cache.json", regexp.MustCompile(`"nonce":"[0-9a-f]+"`).ReplaceAll(data, []byte(`"nonce":"random"`)))
}

// The plugins and the caller see the same with and without LibcniDirs, even after the drop-ins have changed.
func TestWriteLibcniChangesNoRequest(t *testing.T) {
	all := supports("0.4.0", "1.0.0", "1.1.0")
	for name, test := range map[string]struct {
		list string
		b    script
	}{
		"the highest version": {negotiable, all},
		"a lower version":     {negotiable, supports("0.4.0", "1.0.0")},
		"only 1.1.0":          {`{"cniVersion":"1.1.0","name":"net","plugins":[{"type":"scripted-a"}]}`, all},
		"only drop-ins":       {`{"cniVersion":"1.0.0","name":"net"}`, all},
		"a single plugin":     {`{"cniVersion":"0.4.0","name":"net","type":"scripted-a"}`, all},
	} {
		t.Run(name, func(t *testing.T) {
			load := func(dropIn string) *List {
				dir := writeFiles(t, map[string]string{"net.conflist": test.list, "net/50.conf": dropIn})
				l, err := LoadNetwork(dir, "net")
				require.NoError(t, err)
				return l
			}
			then, now := load(`{"type":"scripted-c","capabilities":{"big":true}}`), load(`{"type":"scripted-d"}`)

			play := func(option bool) (story []any) {
				k, results := writingLibcni(t, map[string]script{"a": all, "b": test.b, "c": all, "d": all})
				if !option {
					k.LibcniDirs = nil
				}
				for _, l := range []*List{then, now} {
					a := pod()
					a.Args = cni.Args{{Key: "K", Value: "v=<w>"}}
					a.Capabilities = map[string]any{"big": json.RawMessage(`9007199254740993`)}
					result, err := k.Add(t.Context(), then, a)
					require.NoError(t, err)
					require.Equal(t, option, len(namesIn(t, results)) == 1)

					cached, err := k.Cached(nil)
					require.NoError(t, err)
					require.Len(t, cached, 1)
					cached[0].File = ""
					story = append(story, result, cached)

					require.NoError(t, k.Check(t.Context(), l, Attachment{ContainerID: "c1", IfName: "eth0"}))
					require.NoError(t, k.Del(t.Context(), l, Attachment{ContainerID: "c1", IfName: "eth0"}))
				}

				for _, c := range k.seen() {
					story = append(story, fmt.Sprint(c, c.Inv.NetNS, c.Inv.Args, string(c.Inv.Config)))
				}
				return story
			}
			assert.Equal(t, play(false), play(true))
		})
	}
}

func TestWriteLibcniWithoutAFileName(t *testing.T) {
	theirs := libcniFile("net-c", "1")
	for name, test := range map[string]struct {
		id     string
		occupy func(path string) error // while the plugin runs, as another runtime could
	}{
		"too long":    {strings.Repeat("c", 250), func(string) error { return nil }},
		"taken":       {"c-1", func(path string) error { return os.WriteFile(path, []byte(theirs), 0o600) }},
		"a directory": {"c-1", func(path string) error { return os.Mkdir(path, 0o700) }},
	} {
		t.Run(name, func(t *testing.T) {
			k, results := writingLibcni(t, map[string]script{"a": nil})
			l, a := conflist(t, "1.0.0", "a"), Attachment{ContainerID: test.id, IfName: "eth0"}
			path := filepath.Join(results, "net-c-1-eth0")
			var log strings.Builder
			k.Log = slog.New(slog.NewTextHandler(&log, nil))
			plugins := k.Executor
			k.Executor = hook{plugins, func(context.Context, cni.Invocation) { require.NoError(t, test.occupy(path)) }}

			for range 2 { // the second ADD finds the name taken from the start
				log.Reset()
				require.NoError(t, k.attach(t.Context(), l, test.id))
				k.Executor = plugins
				assert.Contains(t, log.String(), "libcni will not find it")
				assert.Len(t, namesIn(t, k.cache().dir), 1)

				require.NoError(t, k.Check(t.Context(), l, a))
				require.NoError(t, k.Del(t.Context(), l, a))
				assert.Empty(t, namesIn(t, k.cache().dir))
			}

			if name == "taken" {
				data, err := os.ReadFile(path)
				require.NoError(t, err)
				assert.Equal(t, theirs, string(data))
			}
			assert.Subset(t, []string{"net-c-1-eth0"}, namesIn(t, results), "no temporary file stays")
		})
	}
}

func TestWriteLibcniAfterAFailure(t *testing.T) {
	l, refusal := conflist(t, "1.0.0", "a"), reply{Code: cni.CodeInternal, Msg: "no"}

	t.Run("an incomplete ADD stays in CacheDir", func(t *testing.T) {
		k, results := writingLibcni(t, map[string]script{"a": {cni.CommandAdd: refusal, cni.CommandDel: refusal}})
		require.ErrorAs(t, k.attach(t.Context(), l, "c1"), new(*RollbackError))
		assert.Empty(t, namesIn(t, results))
		require.ErrorIs(t, k.Check(t.Context(), l, pod()), ErrIncomplete)
	})
	t.Run("the directory cannot be created", func(t *testing.T) {
		k, _ := writingLibcni(t, map[string]script{"a": nil})
		require.NoError(t, os.WriteFile(k.LibcniDirs[0], nil, 0o600))
		require.ErrorContains(t, k.attach(t.Context(), l, "c1"), "create cache directory")
		assert.Empty(t, k.order())
	})
	t.Run("the result cannot be written", func(t *testing.T) {
		k, results := writingLibcni(t, map[string]script{"a": nil})
		k.Executor = hook{k.Executor, func(_ context.Context, inv cni.Invocation) {
			require.NoError(t, os.RemoveAll(results))
			if inv.Command == cni.CommandAdd {
				require.NoError(t, os.Symlink("absent/results", results))
			}
		}}
		require.ErrorContains(t, k.attach(t.Context(), l, "c1"), "write libcni's cache file of net/c1/eth0")
		assert.Equal(t, []string{"ADD a", "DEL a"}, k.order())
		assert.Empty(t, k.keys())
	})
	t.Run("a failed rollback takes the result back", func(t *testing.T) {
		k, results := writingLibcni(t, map[string]script{"a": {cni.CommandDel: refusal}})
		require.NoError(t, k.attach(t.Context(), l, "c1"))
		c, err := newCall(l, pod())
		require.NoError(t, err)
		require.ErrorAs(t, k.run(l, c).rollback(t.Context(), 1, nil, os.ErrInvalid), new(*RollbackError))
		assert.Empty(t, namesIn(t, results))
		require.ErrorIs(t, k.Check(t.Context(), l, pod()), ErrIncomplete)
	})
}

// An incomplete record stays if the process is killed just after it has stored the result, or if it is killed earlier
// and libcni then adds the container.
func TestFinishedAddSupersedesAnIncompleteOne(t *testing.T) {
	k, results := writingLibcni(t, map[string]script{"a": nil})
	l, own := conflist(t, "1.0.0", "a"), k.cache().path(key{"net", "c1", "eth0"})
	var incomplete []byte
	k.Executor = hook{k.Executor, func(context.Context, cni.Invocation) { incomplete, _ = os.ReadFile(own) }}
	require.NoError(t, k.attach(t.Context(), l, "c1"))
	require.Contains(t, string(incomplete), `"incomplete":true`)
	require.NoError(t, os.WriteFile(own, incomplete, 0o600))
	k.forget()

	cached, err := k.Cached(nil)
	require.NoError(t, err)
	require.Len(t, cached, 1)
	require.NoError(t, cached[0].Err)
	require.NoError(t, k.Check(t.Context(), l, pod()))
	require.ErrorIs(t, k.attach(t.Context(), l, "c1"), ErrAttached, "the container may be running")

	require.NoError(t, k.Del(t.Context(), l, pod()))
	assert.Contains(t, k.seen()[1].key(t, "prevResult"), "10.0.0.2")
	assert.Empty(t, namesIn(t, results))
	assert.NoFileExists(t, own)
}

// TestWriteLibcniSurvivesKill kills writers at arbitrary moments. libcni reads every file in its directory, so each
// must be a whole record under its own name.
func TestWriteLibcniSurvivesKill(t *testing.T) {
	l := conflist(t, "1.0.0", "a")
	k, results := writingLibcni(t, map[string]script{"a": nil})
	if dir := os.Getenv("CHAIN_TEST_WRITE"); dir != "" {
		for i := 0; ; i++ {
			r := record{CNIVersion: "1.0.0", Config: l.source.Encode(), Result: json.RawMessage(`{"cniVersion":"1.0.0"}`)}
			r.setKey(key{"net", fmt.Sprintf("c%d.%d", os.Getpid(), i), "eth0"})
			require.NoError(t, libcniCache(dir).create(r))
			if i == 0 {
				fmt.Println("written")
			}
		}
	}

	require.NoError(t, k.cache().makeDirs())
	leftovers := func() []string {
		paths, _ := filepath.Glob(filepath.Join(results, ".*"))
		return paths
	}
	for round := 0; round < 5 || len(leftovers()) == 0; round++ {
		require.Less(t, round, 200, "no kill has hit a write")
		writer := exec.Command(os.Args[0], "-test.run=^TestWriteLibcniSurvivesKill$")
		writer.Env = append(os.Environ(), "CHAIN_TEST_WRITE="+results, "TMPDIR="+t.TempDir())
		out, err := writer.StdoutPipe()
		require.NoError(t, err)
		require.NoError(t, writer.Start())
		_, err = out.Read(make([]byte, 1))
		require.NoError(t, err)

		cached, err := k.Cached(nil)
		require.NoError(t, writer.Process.Kill())
		_ = writer.Wait()
		require.NoError(t, err)
		for _, c := range cached {
			require.NoError(t, c.Err, "while it is written")
		}
	}

	then := time.Now().Add(-2 * time.Hour)
	for _, path := range leftovers() {
		require.DirExists(t, path)
		require.NoError(t, os.Chtimes(path, then, then))
	}
	require.NoError(t, k.GC(t.Context(), l, nil))
	assert.Empty(t, namesIn(t, results))
}

func TestGCSweepsOnlyOurFilesInLibcniDirs(t *testing.T) {
	k := inheriting(t, map[string]string{
		".cnikit-1.tmp": "", "results/.cnikit-2.tmp/.3.tmp": "", "results/.cnikit-young.tmp/.4.tmp": "",
		".theirs.tmp": "", "results/.theirs.tmp": "",
	})
	dir, then := k.LibcniDirs[1], time.Now().Add(-2*time.Hour)
	for _, name := range []string{".cnikit-1.tmp", "results/.cnikit-2.tmp", ".theirs.tmp", "results/.theirs.tmp"} {
		require.NoError(t, os.Chtimes(filepath.Join(dir, name), then, then))
	}

	require.NoError(t, k.GC(t.Context(), conflist(t, "1.0.0", "a"), nil))
	assert.Equal(t, []string{".theirs.tmp", "results"}, namesIn(t, dir))
	assert.Equal(t, []string{".cnikit-young.tmp", ".theirs.tmp"}, namesIn(t, filepath.Join(dir, "results")))
}
