package interop_test

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/containernetworking/cni/libcni"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/chain"
)

// BenchmarkBesideLibcni runs ADD and DEL of three plugins that do nothing, in random order through libcni, through
// cni/chain, and without a library, which is the limit. It reports the medians in milliseconds and their ratios.
// On a disk it also reports the time to make one file durable: cni/chain syncs its cache and libcni does not.
func BenchmarkBesideLibcni(b *testing.B) {
	plugins := dataDir(b, parentOn(b, "tmpfs"))
	command(b, "go", "build", "-o", filepath.Join(plugins, "a"), "./testdata/noop")
	for _, name := range []string{"b", "c"} {
		require.NoError(b, os.Link(filepath.Join(plugins, "a"), filepath.Join(plugins, name)))
	}
	for _, setting := range []struct {
		name, fs, versions string
		others             int
	}{
		{"tmpfs", "tmpfs", "", 0}, {"tmpfs,negotiated,110pods", "tmpfs", `"cniVersions":["1.0.0"],`, 110},
		{"disk", "disk", "", 0},
	} {
		parent := parentOn(b, setting.fs)
		if parent == "" {
			b.Logf("no directory is on %s", setting.fs)
			continue
		}
		b.Run(setting.name, func(b *testing.B) {
			dir := dataDir(b, parent)
			config := `{"cniVersion":"1.1.0",` +
				setting.versions + `"name":"pods","plugins":[{"type":"a"},{"type":"b"},{"type":"c"}]}`
			runs := addAndDel(b, plugins, dir, []byte(config), setting.others)
			if setting.fs == "disk" {
				runs["fsync"] = func() { makeDurable(b, dir) }
			}
			order, times := slices.Collect(maps.Keys(runs)), map[string][]time.Duration{}
			for b.Loop() {
				for _, i := range rand.Perm(len(order)) {
					times[order[i]] = append(times[order[i]], took(runs[order[i]]))
				}
			}
			for name, all := range times {
				b.ReportMetric(milliseconds(median(all)), name+"-ms")
			}
			for _, name := range []string{"libcni", "exec"} {
				b.ReportMetric(float64(median(times["ours"]))/float64(median(times[name])), "ours/"+name)
			}
			b.ReportMetric(0, "ns/op")
		})
	}
}

// addAndDel returns the contenders, with other attachments in their caches. All plugins get the same environment.
func addAndDel(b *testing.B, plugins, cache string, config []byte, others int) map[string]func() {
	theirs, ours := libcni.NewCNIConfigWithCacheDir([]string{plugins}, cache, nil),
		chain.Runner{Path: []string{plugins}, CacheDir: cache, Env: os.Environ()}
	theirList, err := libcni.NetworkConfFromBytes(config)
	require.NoError(b, err)
	ourList, err := chain.Parse(config)
	require.NoError(b, err)
	theirPod, ourPod := &libcni.RuntimeConf{NetNS: "/run/netns/c", IfName: "eth0"},
		chain.Attachment{NetNS: "/run/netns/c", IfName: "eth0"}
	for i := 0; ; i++ {
		id := fmt.Sprintf("%x", sha256.Sum256([]byte{byte(i)}))
		theirPod.ContainerID, ourPod.ContainerID = id, id
		if i == others {
			break
		}
		_, theirErr := theirs.AddNetworkList(b.Context(), theirList, theirPod)
		_, ourErr := ours.Add(b.Context(), ourList, ourPod)
		require.NoError(b, errors.Join(theirErr, ourErr))
	}
	return map[string]func(){
		"libcni": func() {
			_, err := theirs.AddNetworkList(b.Context(), theirList, theirPod)
			require.NoError(b, errors.Join(err, theirs.DelNetworkList(b.Context(), theirList, theirPod)))
		},
		"ours": func() {
			_, err := ours.Add(b.Context(), ourList, ourPod)
			require.NoError(b, errors.Join(err, ours.Del(b.Context(), ourList, ourPod)))
		},
		"exec": func() {
			for _, verb := range []string{"ADD", "ADD", "ADD", "DEL", "DEL", "DEL"} {
				cmd := exec.Command(filepath.Join(plugins, "a"))
				cmd.Env, cmd.Stdin, cmd.Stdout = append(os.Environ(), "CNI_COMMAND="+verb), bytes.NewReader(config), io.Discard
				require.NoError(b, cmd.Run())
			}
		},
	}
}
