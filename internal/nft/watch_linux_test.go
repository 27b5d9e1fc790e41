package nft

import (
	"encoding/binary"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/netns"
	"github.com/cnikit/cnikit/internal/testenv"
)

// watched is a table with its writer and its watcher, beside the table of another program.
type watched struct {
	*Watcher
	t            *testing.T
	ns           *netns.NS
	own, foreign *Writer
	content      Ruleset
}

func addresses(count int) Keys {
	keys := Keys{Type: SetType{}.Of(Dest4)}
	for i := range uint32(count) {
		keys.Items = append(keys.Items, Item{Key: string(binary.BigEndian.AppendUint32(nil, i))})
	}
	return keys
}

func newWatched(t *testing.T, elements int) *watched {
	testenv.NetAdmin(t)
	ns, err := netns.New()
	require.NoError(t, err)
	w := &watched{t: t, ns: ns, content: Ruleset{Active: true, Sets: map[string]Keys{"s": addresses(elements)}, Chains: map[string]Rules{
		"base": {Hook: Forward, Lines: []Line{NewLine("drop", Drop, Is(Family, unix.NFPROTO_IPV4), In("s", Dest4))}},
	}}}
	require.NoError(t, ns.Do(func() (err error) {
		if w.foreign, err = WriteTable(unix.NFPROTO_INET, "foreign"); err != nil {
			return err
		}
		if w.own, err = WriteTable(unix.NFPROTO_INET, "own"); err != nil {
			return err
		}
		w.Watcher, err = w.own.Watcher()
		return err
	}))
	t.Cleanup(func() {
		w.Close()
		w.own.Close()
		w.foreign.Close()
		_ = ns.Close()
	})
	w.restore()
	return w
}

// restore writes the table, and lets the watcher read it.
func (w *watched) restore() {
	require.NoError(w.t, w.own.Update(Ruleset{}, w.content))
	w.commitElsewhere()
	require.True(w.t, w.pollRested())
}

// The writer reports its write only after the watcher has seen the next removal.
func TestWatcherLooksAgainAfterALateReport(t *testing.T) {
	w := newWatched(t, 1)
	other := &Writer{conn: w.foreign.conn, family: unix.NFPROTO_INET, table: "own"}
	require.NoError(t, other.Remove())
	require.True(t, w.pollRested())
	require.NoError(t, other.Update(Ruleset{}, w.content))
	require.NoError(t, other.Remove())
	require.False(t, w.pollRested())
	w.Wrote()
	require.True(t, w.pollRested())
	require.False(t, w.pollRested())
}

func (w *watched) commitElsewhere() {
	require.NoError(w.t, w.foreign.Update(Ruleset{}, Ruleset{Active: true}))
}

func (w *watched) pollRested() bool {
	w.rested = time.Time{}
	return w.poll()
}

func (w *watched) nft(command string) {
	require.NoError(w.t, w.ns.Do(exec.CommandContext(w.t.Context(), testenv.Tool(w.t, "nft"), command).Run), command)
}

func TestWatcherNoticesEveryChange(t *testing.T) {
	w := newWatched(t, 3)
	for damage, atOnce := range map[string]bool{
		"flush ruleset":                                            true,
		"flush table inet own":                                     true,
		"add table inet own { flags dormant; }":                    true,
		"add chain inet own base { policy drop; }":                 false,
		"add chain inet own empty":                                 false,
		"add set inet own more { type ipv4_addr; }":                false,
		"delete element inet own s { 0.0.0.1 }":                    false,
		"flush chain inet own base; add rule inet own base accept": false,
	} {
		w.nft(damage)
		w.rested = time.Now().Add(time.Hour)
		require.Equal(t, atOnce, w.poll(), "during the pause: %s", damage)
		require.Equal(t, !atOnce, w.pollRested(), "after the pause: %s", damage)
		w.restore()
	}
}

func TestWatcherIgnoresOtherTablesAndItsWriter(t *testing.T) {
	w := newWatched(t, 3)
	w.commitElsewhere()
	require.False(t, w.pollRested(), "another table")
	require.NoError(t, w.own.Add(map[string][]Member{"s": {{Key: []byte{10, 0, 0, 1}}}}))
	require.False(t, w.pollRested(), "the own writer")
	w.nft("delete element inet own s { 10.0.0.1 }")
	require.True(t, w.pollRested(), "the content of the last read is not the last content")

	w.nft("delete element inet own s { 0.0.0.1 }")
	require.NoError(t, w.own.Update(w.content, w.content))
	require.True(t, w.pollRested(), "an empty transaction does not hide a foreign one")
}

func TestCostDoesNotGrowWithOtherTables(t *testing.T) {
	w := newWatched(t, 100)
	cost := func() int {
		before := w.reader.conn.received + w.own.conn.received
		require.False(t, w.pollRested())
		_, err := w.own.Read()
		require.NoError(t, err)
		return w.reader.conn.received + w.own.conn.received - before
	}
	w.commitElsewhere()
	alone := cost()
	large := Ruleset{Active: true, Chains: map[string]Rules{}, Sets: map[string]Keys{"s": addresses(1000)}}
	for i := range 300 {
		large.Chains[fmt.Sprint("chain", i)] = Rules{Lines: []Line{NewLine("", Accept)}}
	}
	require.NoError(t, w.foreign.Update(Ruleset{}, large))
	require.Equal(t, alone, cost(), "bytes from the kernel")
}

// Each commit to any table interrupts a dump.
func TestLargeSetIsReadBesideCommits(t *testing.T) {
	w := newWatched(t, 5000)
	var busy sync.WaitGroup
	defer busy.Wait()
	done := make(chan struct{})
	defer close(done)
	require.NoError(t, w.foreign.Update(Ruleset{}, Ruleset{Active: true, Sets: map[string]Keys{"s": addresses(0)}}))
	busy.Go(func() {
		for i := range uint32(1 << 20) {
			select {
			case <-done:
				return
			default:
				_ = w.foreign.Add(map[string][]Member{"s": {{Key: binary.BigEndian.AppendUint32(nil, i)}}})
			}
		}
	})
	for range 5 {
		have, err := w.own.Read()
		require.NoError(t, err)
		require.True(t, have.Equal(w.content))
	}
}

func TestWatcherDoesNotListen(t *testing.T) {
	w := newWatched(t, 1)
	var sockets []byte
	require.NoError(t, w.ns.Do(func() (err error) {
		sockets, err = os.ReadFile("/proc/thread-self/net/netlink")
		return err
	}))
	found := 0
	for line := range strings.Lines(string(sockets)) {
		if columns := strings.Fields(line); columns[1] == fmt.Sprint(unix.NETLINK_NETFILTER) {
			found++
			require.Equal(t, "00000000", columns[3], "groups")
		}
	}
	require.GreaterOrEqual(t, found, 3)
}
