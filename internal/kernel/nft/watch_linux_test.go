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

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/internal/wait"
)

// watched is a table with its writer and its watcher, beside the table of another program.
type watched struct {
	*watcher
	t       *testing.T
	ns      *netns.NS
	foreign *Conn
	content Table
}

func addresses(count int) Set {
	keys := Set{Type: SetType{}.Of(Dest4)}
	for i := range uint32(count) {
		keys.Keys = append(keys.Keys, Key{Bytes: string(binary.BigEndian.AppendUint32(nil, i))})
	}
	return keys
}

func add(c *Conn, key []byte) error {
	b := c.Batch()
	b.CreateElements("s", Element{Key: key})
	return b.Commit()
}

func newWatched(t *testing.T, elements int) *watched {
	testenv.NetAdmin(t)
	ns, err := netns.New()
	require.NoError(t, err)
	w := &watched{
		t: t, ns: ns, content: Table{Active: true, Sets: map[string]Set{"s": addresses(elements)}, Chains: map[string]Chain{
			"base": {Hook: Filter(Forward, 0), Rules: []Rule{
				NewRule("drop", Is(Family, unix.NFPROTO_IPV4), In("s", Dest4), Drop()),
			}},
		}},
	}
	require.NoError(t, ns.Do(func() (err error) {
		if w.foreign, err = Open(nil, unix.NFPROTO_INET, "foreign"); err != nil {
			return err
		}
		w.watcher, err = openWatcher(unix.NFPROTO_INET, "own")
		return err
	}))
	t.Cleanup(func() {
		w.close()
		w.foreign.Close()
		_ = ns.Close()
	})
	w.restore()
	return w
}

// restore writes the table, and lets the watcher read it.
func (w *watched) restore() {
	require.NoError(w.t, w.writer.Update(Table{}, w.content))
	w.commitElsewhere()
	require.True(w.t, w.pollRested())
}

// The writer reports its write only after the watcher has seen the next removal.
func TestWatcherLooksAgainAfterALateReport(t *testing.T) {
	w := newWatched(t, 1)
	other := w.foreign.Beside(unix.NFPROTO_INET, "own")
	require.NoError(t, other.Remove())
	require.True(t, w.pollRested())
	require.NoError(t, other.Update(Table{}, w.content))
	require.NoError(t, other.Remove())
	require.False(t, w.pollRested())
	var k Keeper
	k.setWatcher(w.watcher)
	k.Wrote()
	require.True(t, w.pollRested())
	require.False(t, w.pollRested())
}

func (w *watched) commitElsewhere() {
	require.NoError(w.t, w.foreign.Update(Table{}, Table{Active: true}))
}

func (w *watched) pollRested() bool {
	w.pausedUntil = time.Time{}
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
		w.pausedUntil = time.Now().Add(time.Hour)
		require.Equal(t, atOnce, w.poll(), "during the pause: %s", damage)
		require.Equal(t, !atOnce, w.pollRested(), "after the pause: %s", damage)
		w.restore()
	}
}

func TestWatcherIgnoresOtherTablesAndItsWriter(t *testing.T) {
	w := newWatched(t, 3)
	w.commitElsewhere()
	require.False(t, w.pollRested(), "another table")
	require.NoError(t, add(w.writer, []byte{10, 0, 0, 1}))
	require.False(t, w.pollRested(), "the own writer")
	w.nft("delete element inet own s { 10.0.0.1 }")
	require.True(t, w.pollRested(), "the content of the last read is not the last content")

	w.nft("delete element inet own s { 0.0.0.1 }")
	require.NoError(t, w.writer.Update(w.content, w.content))
	require.True(t, w.pollRested(), "an empty transaction does not hide a foreign one")
}

func TestCostDoesNotGrowWithOtherTables(t *testing.T) {
	w := newWatched(t, 100)
	cost := func() int {
		before := w.conn.socket.Received + w.writer.socket.Received
		require.False(t, w.pollRested())
		_, err := w.writer.Read()
		require.NoError(t, err)
		return w.conn.socket.Received + w.writer.socket.Received - before
	}
	w.commitElsewhere()
	alone := cost()
	large := Table{Active: true, Chains: map[string]Chain{}, Sets: map[string]Set{"s": addresses(1000)}}
	for i := range 300 {
		large.Chains[fmt.Sprint("chain", i)] = Chain{Rules: []Rule{NewRule("", Accept())}}
	}
	require.NoError(t, w.foreign.Update(Table{}, large))
	require.Equal(t, alone, cost(), "bytes from the kernel")
}

// Each commit to any table interrupts a dump.
func TestLargeSetIsReadBesideCommits(t *testing.T) {
	w := newWatched(t, 5000)
	var busy sync.WaitGroup
	defer busy.Wait()
	done := make(chan struct{})
	defer close(done)
	require.NoError(t, w.foreign.Update(Table{}, Table{Active: true, Sets: map[string]Set{"s": addresses(0)}}))
	busy.Go(func() {
		for i := range uint32(1 << 20) {
			select {
			case <-done:
				return
			default:
				_ = add(w.foreign, binary.BigEndian.AppendUint32(nil, i))
			}
		}
	})
	for range 5 {
		have, err := w.writer.Read()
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

// sibling returns another watcher of the same program.
func (w *watched) sibling(table string) (s *watcher) {
	require.NoError(w.t, w.ns.Do(func() (err error) {
		s, err = openWatcher(unix.NFPROTO_INET, table)
		return err
	}))
	w.t.Cleanup(s.close)
	s.own = w.own
	return s
}

func TestOwnCommitsWakeNoWatcherAndHideNoFlush(t *testing.T) {
	w := newWatched(t, 3)
	other := w.sibling("other").writer
	require.NoError(t, other.Update(Table{}, w.content))
	var keys uint32
	commit := func(c *Conn, times int) {
		for range times {
			keys++
			require.NoError(t, add(c, binary.BigEndian.AppendUint32(nil, 1000+keys)))
		}
	}
	asleep := func() bool {
		generation, err := w.foreign.Generation()
		require.NoError(t, err)
		return w.hasSeen(generation)
	}

	for _, later := range []int{0, 1, len(w.own.last)} {
		commit(other, 1)
		commit(w.writer, 1)
		commit(other, 1)
		require.True(t, asleep())

		commit(other, 1)
		w.nft("flush table inet own")
		commit(other, later)
		commit(w.writer, later)
		require.False(t, asleep(), "%d commits after the flush", later)
		require.True(t, w.poll(), "%d commits after the flush", later)
		w.restore()
	}

	commit(w.sibling("own").writer, 1)
	require.True(t, w.pollRested(), "another keeper of the same table")
}

func TestACommitThatChangesNothingHidesNoLaterChange(t *testing.T) {
	w := newWatched(t, 3)
	b := w.writer.Batch()
	b.AddElements("s", Element{Key: []byte{0, 0, 0, 1}}) // The set already has this key.
	require.NoError(t, b.Commit())

	w.nft("flush set inet own s")
	require.True(t, w.pollRested())
}

func TestAPollDuringOwnCommitsWakesNoWatcher(t *testing.T) {
	w := newWatched(t, 3)
	p := &Poller{conn: w.foreign, watchers: map[*watcher]chan struct{}{}}
	w.own = &p.own
	other := w.sibling("other").writer
	require.NoError(t, other.Update(Table{}, w.content))
	w.restore()
	behind := p.add(w.watcher)

	for round := range byte(200) {
		committed := wait.Start(func() error { return add(other, []byte{10, 0, 0, round}) })
		for range 20 {
			p.poll()
		}

		require.NoError(t, committed())
		require.Empty(t, behind, "round %d", round)
	}
}
