package remote_test

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// An indexRig is an agent that notes the link indexes which its functions get. All attachments have the link veth0.
type indexRig struct {
	*testing.T
	conn    *nl.Conn
	client  remote.Client
	notices *server.Notices
	stop    func()

	mu    sync.Mutex
	calls []string
}

func newIndexRig(t *testing.T) *indexRig {
	conn, err := nl.Open()
	require.NoError(t, err)
	t.Cleanup(conn.Close)

	r := &indexRig{T: t, conn: conn, client: newClient(t)}
	note := func(name string) func(context.Context, server.Attachment) error {
		return func(_ context.Context, a server.Attachment) error {
			r.mu.Lock()
			defer r.mu.Unlock()
			r.calls = append(r.calls, fmt.Sprint(name, " ", a.ContainerID, " ", a.LinkIndex))
			return nil
		}
	}
	r.notices = &server.Notices{
		Dir:   filepath.Join(filepath.Dir(r.client.Socket), "attachments"),
		Added: note("added"), Removed: note("removed"), Check: note("check"),
	}

	r.start()
	t.Cleanup(r.deleteLinks)
	return r
}

func (r *indexRig) start() {
	restore := func(ctx context.Context) error { return r.notices.Restore(ctx, nil) }
	r.stop = start(r, r.client, server.Server{Notices: r.notices, Start: restore})
}

func (r *indexRig) deleteLinks() {
	links, err := r.conn.Links()
	require.NoError(r, err)
	for _, link := range links {
		if link.Attrs().Index >= 100 {
			require.NoError(r, r.conn.DelLink(link))
		}
	}
}

// link replaces the test's link. It has the alias of the container owner, if that is set.
func (r *indexRig) link(name string, index int, owner string) {
	r.deleteLinks()
	link := &netlink.Bridge{LinkAttrs: netlink.LinkAttrs{Name: name, Index: index, TxQLen: -1}}
	require.NoError(r, r.conn.AddLink(link))
	if owner != "" {
		require.NoError(r, r.conn.SetAlias(link, "test:pods:"+owner+":eth0"))
	}
}

func (r *indexRig) add(container string) {
	require.NoError(r, call(r, r.client.Notices(), add, container, withResult))
}

func (r *indexRig) del(container string) {
	require.NoError(r, call(r, r.client.Notices(), del, container))
}

// editRecords replaces a pattern in each record.
func (r *indexRig) editRecords(pattern, with string) {
	for _, file := range files(r.notices.Dir) {
		content, err := os.ReadFile(file)
		require.NoError(r, err)
		require.Regexp(r, pattern, string(content))
		content = regexp.MustCompile(pattern).ReplaceAll(content, []byte(with))
		require.True(r, json.Valid(content))
		require.NoError(r, os.WriteFile(file, content, 0o600))
	}
}

func (r *indexRig) reboot()    { r.editRecords(`"boot":"[0-9a-f-]+"`, `"boot":"earlier"`) }
func (r *indexRig) downgrade() { r.editRecords(`,"linkIndex":\d+,"boot":"[0-9a-f-]+"`, "") }

func (r *indexRig) restart() {
	r.stop()
	r.start()
}

// expect waits for the calls since the last expect.
func (r *indexRig) expect(want ...string) {
	r.Helper()
	await(r, func() bool {
		r.mu.Lock()
		defer r.mu.Unlock()
		return len(r.calls) >= len(want)
	})

	r.mu.Lock()
	defer r.mu.Unlock()
	require.Equal(r, want, r.calls)
	r.calls = nil
}

// Each case begins with the attachment "a", whose link has the index 100.
func TestLinkIndex(t *testing.T) {
	cnitest.Need(t, "bridge")
	if !cnitest.OwnUser(t) {
		return
	}

	for name, run := range map[string]func(r *indexRig, owner func(string) string){
		"CHECK, a repeated ADD and a restart": func(r *indexRig, _ func(string) string) {
			require.NoError(r, call(r, r.client.Notices(), check, "a", withResult))
			r.add("a")
			r.restart()
			r.del("a")
			r.expect("check a 100", "added a 100", "added a 100", "removed a 100")
		},
		"a GC after the link is gone": func(r *indexRig, _ func(string) string) {
			r.deleteLinks()
			require.NoError(r, call(r, r.client.Notices(), gc, "", noneValid))
			r.expect("removed a 100")
		},
		"a queued DEL": func(r *indexRig, _ func(string) string) {
			r.stop()
			r.deleteLinks()
			r.del("a")
			r.start()
			r.expect("added a 0", "removed a 100")
		},
		"a repeated ADD with a new link": func(r *indexRig, owner func(string) string) {
			r.link("veth0", 101, owner("a"))
			r.add("a")
			r.del("a")
			r.expect("removed a 100", "added a 101", "removed a 101")
		},
		"a record without an index": func(r *indexRig, _ func(string) string) {
			r.downgrade()
			r.restart()
			r.deleteLinks()
			r.del("a")
			r.expect("added a 100", "removed a 100")
		},
		"a gated plugin": func(r *indexRig, _ func(string) string) {
			require.NoError(r, call(r, r.client.GatedNotices(nil), add, "a", withResult, `"agent":{"gate":true}`))
			r.deleteLinks()
			r.del("a")
			r.expect("added a 100", "removed a 100")
		},
		"a reboot": func(r *indexRig, _ func(string) string) {
			r.deleteLinks()
			r.reboot()
			r.del("a")
			r.expect("removed a 0")
		},
		"a reboot after which another pod has the name and the index": func(r *indexRig, owner func(string) string) {
			r.reboot()
			r.link("veth0", 100, owner("b"))
			r.restart()
			r.del("a")
			r.expect("added a 0", "removed a 0")
		},
		"another link has the index": func(r *indexRig, owner func(string) string) {
			r.link("veth1", 100, owner("b"))
			all, err := r.notices.Attachments()
			require.NoError(r, err)
			require.Zero(r, all[0].LinkIndex)
			r.del("a")
			r.expect("removed a 0")
		},
		"another pod has the name and the index": func(r *indexRig, owner func(string) string) {
			r.link("veth0", 100, owner("b"))
			r.add("b")
			r.del("a")
			r.del("b")
			r.expect("added b 100", "removed a 0", "removed b 100")
		},
		"another pod has the name in a record without an index": func(r *indexRig, owner func(string) string) {
			r.link("veth0", 101, owner("b"))
			r.add("b")
			r.downgrade()
			r.del("a")
			r.expect("added b 101", "removed a 0")
		},
		"a link that was replaced while no agent noticed": func(r *indexRig, owner func(string) string) {
			r.link("veth0", 101, owner("a"))
			r.restart()
			r.del("a")
			if owner("a") == "" {
				r.expect("added a 0", "removed a 100")
			} else {
				r.expect("removed a 100", "added a 101", "removed a 101")
			}
		},
	} {
		for kind, owner := range map[string]func(string) string{
			"with an alias":    func(container string) string { return container },
			"without an alias": func(string) string { return "" },
		} {
			t.Run(name+" "+kind, func(t *testing.T) {
				r := newIndexRig(t)
				r.link("veth0", 100, owner("a"))
				r.add("a")
				r.expect("added a 100")
				run(r, owner)
			})
		}
	}
}
