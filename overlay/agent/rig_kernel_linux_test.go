package agent_test

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// state returns the state of the host as text, without the link-local addresses and their routes,
// because the kernel adds these with a delay.
func (h *host) state(t testing.TB) cnitest.State {
	t.Helper()
	state, err := h.ns.State()
	require.NoError(t, err)
	return slices.DeleteFunc(state, func(line string) bool {
		return strings.Contains(line, " fe80:") || strings.Contains(line, " ff00:")
	})
}

func (h *host) linkIndex(t *testing.T, name string) int {
	var link *net.Interface
	require.NoError(t, h.ns.Do(func() (err error) { link, err = net.InterfaceByName(name); return err }))
	return link.Index
}

func (h *host) openNetlink(t *testing.T) (conn *nl.Conn) {
	require.NoError(t, h.ns.Do(func() (err error) { conn, err = nl.Open(); return err }))
	t.Cleanup(conn.Close)
	return conn
}

// setRPFilter sets the reverse path filter of an interface, "all" or "default".
func (h *host) setRPFilter(t *testing.T, conf, value string) {
	t.Helper()
	require.NoError(t, h.ns.Do(func() error {
		return os.WriteFile(filepath.Join("/proc/sys/net/ipv4/conf", conf, "rp_filter"), []byte(value), 0)
	}))
}

func (h *host) loadRules(t *testing.T, format string, args ...any) {
	t.Helper()
	h.put(t, "rules.nft", fmt.Sprintf(format, args...)+"\n")
	h.do(t, "nft -f "+h.path("rules.nft"))
}

// lock takes the lock of the namespace that plugins and agent share.
func (h *host) lock(t *testing.T) (unlock func()) {
	ns, err := netif.Open(h.ns.Path())
	require.NoError(t, err)
	t.Cleanup(ns.Close)
	unlock, err = ns.Lock(t.Context())
	require.NoError(t, err)
	return unlock
}

// runLocked runs a function while the agent cannot repair the bridge. It first waits until a running repair ends.
func (h *host) runLocked(t *testing.T, fn func()) {
	t.Helper()
	defer h.lock(t)()
	fn()
}

// causeDrift deletes a route until a repair is counted. A repair after an interrupted dump is not.
func (h *host) causeDrift(t *testing.T) {
	counted := regexp.MustCompile(`drift_repaired_total\{target="vxlan routes"\} [1-9]`)
	for began := time.Now(); !counted.MatchString(h.awaitPage(t, "/metrics", "200 OK")); time.Sleep(10 * step) {
		require.Less(t, time.Since(began), patience)
		h.awaitRoutes(t, routes{present: []string{"10.244.2.0/24"}})
		h.do(t, "ip route del 10.244.2.0/24")
		h.awaitRoutes(t, routes{present: []string{"10.244.2.0/24"}})
	}
}

// awaitCountedDrops waits until the tables drop packets, and no rule of the host does so without a counter.
func (h *host) awaitCountedDrops(t *testing.T, tables ...string) {
	t.Helper()
	nft := cnitest.Tool(t, "nft")
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		ruleset, err := h.ns.Command(t.Context(), nft, "list", "ruleset").Output()
		require.NoError(c, err)
		uncounted, dropping := uncountedDrops(string(ruleset))
		require.Empty(c, uncounted)
		require.Subset(c, dropping, tables)
	}, patience, 5*step)
}

// uncountedDrops returns the rules and chains of a ruleset that drop or reject packets without a counter, and the
// tables that drop with one.
func uncountedDrops(ruleset string) (uncounted, tables []string) {
	var table string
	for line := range strings.Lines(ruleset) {
		rule, _, _ := strings.Cut(line, ` comment "`)
		words := strings.Fields(strings.NewReplacer(";", " ", ",", " ").Replace(rule))
		switch {
		case len(words) > 2 && words[0] == "table":
			table = words[1] + " " + words[2]
		case !slices.Contains(words, "drop") && !slices.Contains(words, "reject"):
		case slices.Contains(words, "counter"):
			tables = append(tables, table)
		default:
			uncounted = append(uncounted, table+": "+strings.TrimSpace(line))
		}
	}
	return uncounted, slices.Compact(tables)
}

// cpuTime returns the CPU time of the agent's threads.
func (h *host) cpuTime() time.Duration {
	return time.Duration(sumInFiles(fmt.Sprintf("/proc/%d/task/*/schedstat", h.agent.Process.Pid), `^(\d+)`))
}

// sumInFiles adds the numbers that a pattern finds in files.
func sumInFiles(files, pattern string) (n int) {
	paths, _ := filepath.Glob(files)
	for _, path := range paths {
		text, _ := os.ReadFile(path)
		n += sum(string(text), pattern)
	}
	return n
}

func sum(text, pattern string) (n int) {
	for _, m := range regexp.MustCompile(pattern).FindAllStringSubmatch(text, -1) {
		value, _ := strconv.Atoi(m[1])
		n += value
	}
	return n
}
