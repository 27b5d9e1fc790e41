package interop_test

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// samples are measured times by name.
type samples map[string][]time.Duration

func (s samples) add(name string, d time.Duration) { s[name] = append(s[name], d) }

// measurement adds times to the samples of one row of a table.
type measurement struct {
	row string
	run func(samples)
}

// interleave runs all measurements in each round, in a new random order, and returns the samples by row. A first round
// warms up and does not count.
//
// Rows that are measured one after the other cannot be compared: the speed of a machine drifts by more than they
// differ, and each row pays for the kernel's cleanup after the one before it. So the benchmarks set up all rows, call
// this function once, and use sub-benchmarks only to report; -benchtime does not change their rounds.
func interleave(rounds int, all []measurement) map[string]samples {
	times := map[string]samples{}
	for _, m := range all {
		m.run(samples{})
		times[m.row] = samples{}
	}
	for range rounds {
		for _, i := range rand.Perm(len(all)) {
			all[i].run(times[all[i].row])
		}
	}
	return times
}

// BenchmarkBesideHostLocal executes host-local and this project's IPAM plugin alternately, each in a directory of its
// own with the same number of leases. It reports the medians in milliseconds, their ratio, and the additional time
// of this project's plugin compared with the fewest leases. Separately it reports the costs that do not depend on the
// plugin's work: the start of the process (this project's, answering VERSION), and making one file durable on the file
// system, which this project's plugin does in ADD and host-local does not.
//
// CNIKIT_SCALE=2 adds directories with 1,000 and 60,000 leases.
func BenchmarkBesideHostLocal(b *testing.B) {
	testenv.NetAdmin(b)
	ours := filepath.Join(buildOurs(b), "host-local")
	theirs := filepath.Join(testenv.Peers(b, "github.com/containernetworking/plugins/plugins/ipam/host-local"),
		"host-local")
	ns, err := netns.New()
	require.NoError(b, err)
	defer func() { _ = ns.Close() }()
	sizes := []int{100, 10_000}
	if testenv.Scale(b, 1) > 1 {
		sizes = []int{100, 1_000, 10_000, 60_000}
	}
	var all []measurement
	fewest := map[string]string{} // for each row, the one with the fewest leases
	for _, fs := range []string{"tmpfs", "disk"} {
		parent := parentOn(b, fs)
		if parent == "" {
			b.Logf("no directory is on %s", fs)
			continue
		}
		for _, leases := range sizes {
			pair := [2]contender{
				{program: theirs, netns: ns.Path(), dataDir: dataDir(b, parent)},
				{program: ours, netns: ns.Path(), dataDir: dataDir(b, parent)},
			}
			for _, c := range pair {
				c.fill(b, leases)
			}
			for _, op := range operations {
				row := fmt.Sprintf("%s/%d/%s", fs, leases, op.name)
				fewest[row] = fmt.Sprintf("%s/%d/%s", fs, sizes[0], op.name)
				all = append(all, measurement{row, func(times samples) { times.compare(b, pair, op) }})
			}
		}
	}
	syscall.Sync() // or the first syncs of a lease would write the filled directories
	times := interleave(14, all)
	for _, m := range all {
		b.Run(m.row, func(b *testing.B) {
			ms := func(row, name string) float64 { return milliseconds(median(times[row][name])) }
			b.ReportMetric(0, "ns/op")
			for name := range times[m.row] {
				b.ReportMetric(ms(m.row, name), name+"-ms")
			}
			b.ReportMetric(ms(m.row, "host-local")/ms(m.row, "ours"), "ratio")
			b.ReportMetric(ms(m.row, "ours")/ms(fewest[m.row], "ours"), "growth")
		})
	}
}

// operation is a command whose time is measured, between two commands that restore the number of leases.
type operation struct{ name, before, command, after string }

var operations = []operation{
	{name: "ADD", command: "ADD", after: "DEL"},
	{name: "DEL", before: "ADD", command: "DEL"},
	{name: "DEL-unknown", command: "DEL"},
}

// compare executes this project's plugin several times for one run of host-local, which leaves cold caches to the
// next program.
func (s samples) compare(b *testing.B, pair [2]contender, op operation) {
	s.add("host-local", pair[0].measure(b, op))
	for range 3 {
		s.add("ours", pair[1].measure(b, op))
	}
	s.add("start", took(func() { pair[1].exec(b, "VERSION", "") }))
	s.add("fsync", took(func() { makeDurable(b, pair[1].dataDir) }))
}

// contender is an executable with a data directory.
type contender struct{ program, netns, dataDir string }

func (c contender) measure(b *testing.B, op operation) time.Duration {
	if op.before != "" {
		c.exec(b, op.before, "subject")
	}
	d := took(func() { c.exec(b, op.command, "subject") })
	if op.after != "" {
		c.exec(b, op.after, "subject")
	}
	return d
}

func (c contender) exec(b *testing.B, command, id string) {
	cmd := exec.Command(c.program)
	cmd.Env = []string{
		"CNI_COMMAND=" + command, "CNI_CONTAINERID=" + id, "CNI_IFNAME=eth0", "CNI_NETNS=" + c.netns, "CNI_PATH=/nowhere",
	}
	cmd.Stdin = bytes.NewBufferString(fmt.Sprintf(
		`{"cniVersion":"1.0.0","name":"net","type":"bridge","ipam":{"type":"host-local","dataDir":%q,"subnet":"10.0.0.0/15"}}`, c.dataDir))
	out, err := cmd.Output()
	require.NoError(b, err, "%s: %s", command, out)
}

// fill writes leases in the format of both plugins.
func (c contender) fill(b *testing.B, leases int) {
	dir := filepath.Join(c.dataDir, "net")
	require.NoError(b, os.MkdirAll(dir, 0o755))
	addr := netip.MustParseAddr("10.0.0.1")
	for i := range leases {
		addr = addr.Next()
		owner := fmt.Sprintf("%064x\r\neth0", i)
		require.NoError(b, os.WriteFile(filepath.Join(dir, addr.String()), []byte(owner), 0o600))
	}
	require.NoError(b, os.WriteFile(filepath.Join(dir, "last_reserved_ip.0"), []byte(addr.String()), 0o600))
	require.NoError(b, os.WriteFile(filepath.Join(dir, "lock"), nil, 0o600))
}

// parentOn returns a directory on a file system of that kind, or "".
func parentOn(b *testing.B, fs string) string {
	const tmpfsMagic = 0x01021994 // statfs(2)
	for _, parent := range []string{"/dev/shm", os.TempDir(), cacheDir(b, "speed")} {
		var s syscall.Statfs_t
		if err := syscall.Statfs(parent, &s); err == nil && (s.Type == tmpfsMagic) == (fs == "tmpfs") {
			return parent
		}
	}
	return ""
}

func dataDir(b *testing.B, parent string) string {
	dir, err := os.MkdirTemp(parent, "cnikit-speed-")
	require.NoError(b, err)
	b.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

// makeDurable makes one file durable, as a lease requires: the file and its directory are on disk afterwards.
func makeDurable(b *testing.B, dir string) {
	path := filepath.Join(dir, "durable"+strconv.Itoa(os.Getpid()))
	f, err := os.Create(path)
	require.NoError(b, err)
	defer func() { _ = os.Remove(path) }()
	_, err = f.WriteString("a lease")
	require.NoError(b, err)
	require.NoError(b, f.Sync())
	require.NoError(b, f.Close())
	d, err := os.Open(dir)
	require.NoError(b, err)
	require.NoError(b, d.Sync())
	require.NoError(b, d.Close())
}

func took(fn func()) time.Duration {
	start := time.Now()
	fn()
	return time.Since(start)
}

func median(ds []time.Duration) time.Duration {
	slices.Sort(ds)
	return ds[len(ds)/2]
}

func milliseconds(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }
