package file

import (
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
)

const ownEntry = `{"name":"own","uid":"own","created":"2025-01-01T00:00:00Z","podCIDRs":["10.244.1.0/24"],"addresses":["192.0.2.1"]}`

// repeat returns about 256 KiB of items, in which # is a number and @ a part of an address.
func repeat(item string) string {
	var items []string
	for i, size := 0, 0; size < 256<<10; i++ {
		text := strings.ReplaceAll(item, "#", strconv.Itoa(i))
		text = strings.ReplaceAll(text, "@", strconv.Itoa(i>>8)+"."+strconv.Itoa(i&0xff))
		items, size = append(items, text), size+len(text)+1
	}
	return strings.Join(items, ",")
}

// A reader delivers files to a tracker.
type reader struct {
	run
	tracker *overlay.Tracker
}

func newReader(t *testing.T) *reader {
	tracker := overlay.NewTracker(nil, overlay.TrackerOptions{Local: overlay.Local{NodeName: "own"}})
	source := New(filepath.Join(t.TempDir(), "topology.json"), Options{Log: slog.New(slog.DiscardHandler)})
	return &reader{run{Source: source, sink: tracker}, tracker}
}

// load returns the allocated bytes.
func (r *reader) load(t *testing.T, entries string) uint64 {
	require.NoError(t, os.WriteFile(r.path, []byte(`{"version":1,"nodes":[`+entries+`]}`), 0o600))
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	r.reload()
	runtime.ReadMemStats(&after)
	return after.TotalAlloc - before.TotalAlloc
}

func TestFaultsCostAboutAsMuchAsValidNodes(t *testing.T) {
	testenv.Long(t)
	const valid = `{"name":"n#","uid":"u#","podCIDRs":["11.@.0/24"],"addresses":["12.0.@"]}`
	good := repeat(valid)
	cost := func(t *testing.T, entries string) uint64 {
		r := newReader(t)
		bytes := r.load(t, entries+","+ownEntry)
		top, _ := r.tracker.Summary()
		require.NotNil(t, top.Self, "the valid node is used")
		require.Equal(t, entries == good, len(top.Problems) == 0 && r.bad == nil, "the fault is reported")
		return bytes + r.load(t, ownEntry)
	}
	usual := cost(t, good)
	long := `{"name":"` + strings.Repeat("x", 1000) + `","uid":"x",`
	for fault, entries := range map[string]string{
		"empty objects":     repeat(`{}`),
		"padded objects":    repeat(`{` + strings.Repeat(" ", shortestNode) + `}`),
		"numbers":           repeat(`1`),
		"only names":        repeat(`{"name":"#"}`),
		"one name":          repeat(strings.Replace(valid, "n#", "n", 1)),
		"one address":       repeat(strings.Replace(valid, "12.0.@", "12.0.0.1", 1)),
		"nested pod CIDRs":  repeat(valid + `,{"name":"m#","uid":"u#m","podCIDRs":["11.0.0.0/8"],"addresses":["12.1.@"]}`),
		"unknown keys":      `{` + repeat(`"#":1`) + `}`,
		"repeated keys":     `{` + repeat(`"uid":1`) + `}`,
		"invalid pod CIDRs": long + `"podCIDRs":[` + repeat(`""`) + `]}`,
		"equal pod CIDRs":   long + `"podCIDRs":[` + repeat(`"11.0.0.0/8"`) + `]}`,
		"invalid addresses": long + `"addresses":[` + repeat(`""`) + `]}`,
		"many data":         long + `"data":{` + repeat(`"#":""`) + `}}`,
		"invalid data":      long + `"data":{` + repeat(`"-#":""`) + `}}`,
		"several in each":   repeat(`{"name":"#","podCIDRs":["0","1","2","3","4","5","6","7","8","9"]}`),
	} {
		t.Run(fault, func(t *testing.T) {
			ratio := float64(cost(t, entries)) / float64(usual)
			t.Logf("%.1f times the bytes of a valid file", ratio)
			require.Less(t, ratio, 6.0)
		})
	}
}

func TestANodeKeepsItsStateBehindManyStubs(t *testing.T) {
	r := newReader(t)
	r.load(t, ownEntry)
	before, _ := r.tracker.Summary()
	r.load(t, strings.Repeat(`{},`, maxStubs+5)+`{"name":"own"}`)
	after, _ := r.tracker.Summary()
	require.Equal(t, before.Self, after.Self)
	require.Contains(t, after.String(), "last known")
	require.Regexp(t, "entry 10001: .* 10000 earlier and 4 later", r.bad)
}
