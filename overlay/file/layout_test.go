package file

import (
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
)

func numbered(i int) overlay.Node {
	return overlay.Node{
		Name: fmt.Sprint("n", i), UID: fmt.Sprint(i), Tunnel: "port=8472",
		PodCIDRs:  []string{fmt.Sprintf("10.%d.%d.0/24", i>>8, i&255)},
		Addresses: []string{fmt.Sprintf("172.16.%d.%d", i>>8, i&255)},
	}
}

func newTracker() *overlay.Tracker {
	return overlay.NewTracker(nil, overlay.TrackerOptions{Local: overlay.Local{NodeName: "n0"}})
}

// The slow source parses the whole file each time. Entries are replaced at random, and bytes are damaged.
func TestEditsEqualWholeFiles(t *testing.T) {
	r, path := rand.New(rand.NewPCG(1, 1)), filepath.Join(t.TempDir(), "nodes")
	edited, wrapped, replaced := newTracker(), newTracker(), newTracker()
	to := func(sink overlay.Sink) *run { return &run{Source: New(path, Options{}), sink: sink} }
	quick, plain, slow := to(edited), to(struct{ overlay.Sink }{wrapped}), to(replaced)
	list, steps, edits := []overlay.Node{numbered(0), numbered(1)}, 60, 0
	if testenv.Everything(t) {
		steps = testenv.Scale(t, 3000)
	}
	for range steps {
		at, other := r.IntN(len(list)+1), []overlay.Node{numbered(r.IntN(20))}
		other[0].Data = []map[string]string{nil, {"key": "{"}, {"key": "}", "-": ""}}[r.IntN(3)]
		list = slices.Replace(list, at, min(at+r.IntN(3), len(list)), other[:min(r.IntN(4), 1)]...)
		data, err := encode(list)
		require.NoError(t, err)
		if r.IntN(6) == 0 {
			data[r.IntN(len(data))] = "{}[], \"1\xff"[r.IntN(9)]
		}
		require.NoError(t, os.WriteFile(path, data, 0o600))
		before := quick.layout
		quick.reload()
		plain.reload()
		slow.layout = nil
		slow.reload()
		if before != nil && before == quick.layout {
			edits++
		}
		want, _ := replaced.Topology()
		got, _ := edited.Topology()
		require.Equal(t, want, got, "%s", data)
		got, _ = wrapped.Topology()
		require.Equal(t, want, got, "%s", data)
		require.Equal(t, slow.reported, quick.reported)
	}
	require.Greater(t, edits, steps/4)
}

func TestTheFieldTunnelReachesThePeer(t *testing.T) {
	nodes, bad, err := parse([]byte(`{"version":1,"nodes":[{"name":"b","uid":"b","podCIDRs":["10.1.0.0/24"],"addresses":["2001:db8::2"],"tunnel":"vni=7"}]}`))
	require.NoError(t, err)
	require.Empty(t, bad)
	require.Equal(t, overlay.Parameters{VNI: 7}, overlay.Plan(nodes, overlay.Local{}, overlay.Policy{}).Peers[0].Tunnel)
}

func TestTheFieldMACReachesThePeer(t *testing.T) {
	nodes, bad, err := parse([]byte(`{"version":1,"nodes":[{"name":"b","uid":"b","podCIDRs":["10.1.0.0/24"],` +
		`"addresses":["192.0.2.2"],"mac":"0a:77:00:00:00:02"}]}`))
	require.NoError(t, err)
	require.Empty(t, bad)

	peer := overlay.Plan(nodes, overlay.Local{}, overlay.Policy{}).Peers[0]
	require.Equal(t, overlay.MAC{0x0a, 0x77, 0, 0, 0, 2}, peer.MAC)
}

// The source has to read the whole file, so the bare read is its limit.
func BenchmarkChangedEntry(b *testing.B) {
	for _, size := range []int{100, 10_000} {
		var list []overlay.Node
		for i := range size {
			list = append(list, numbered(i))
		}
		paths := []string{filepath.Join(b.TempDir(), "old"), filepath.Join(b.TempDir(), "new")}
		require.NoError(b, Write(paths[0], list))
		list[size/2].Addresses[0] = "192.0.2.1"
		require.NoError(b, Write(paths[1], list))
		r := &run{Source: New(paths[1], Options{}), sink: newTracker()}
		r.reload()
		for name, look := range map[string]func(){"source": r.reload, "read": func() { _, _ = os.ReadFile(r.path) }} {
			b.Run(fmt.Sprintf("nodes=%d/%s", size, name), func(b *testing.B) {
				for i := 0; b.Loop(); i++ {
					r.path = paths[i%2]
					look()
				}
			})
		}
	}
}
