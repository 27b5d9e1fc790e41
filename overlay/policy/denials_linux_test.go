package policy

import (
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const logGroup = 77

// A logBuffer is a log that a test can read.
type logBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (j *logBuffer) Write(p []byte) (int, error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.text.Write(p)
}

func (j *logBuffer) String() string {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.text.String()
}

// option switches the log of denied packets on.
func (j *logBuffer) option(c *Config) {
	c.LogGroup, c.Log = logGroup, slog.New(slog.NewTextHandler(j, nil))
}

func (j *logBuffer) await(t testing.TB, text string) {
	t.Helper()
	require.EventuallyWithT(t, func(c *assert.CollectT) { assert.Contains(c, j.String(), text) }, patience, silence)
}

func (j *logBuffer) awaitListener(t testing.TB) { j.await(t, "logging denied packets") }

// sendUDP sends datagrams, each to the next port, or all to one.
func (r *testNode) sendUDP(from, to netip.Addr, port uint16, count int, scan bool) {
	r.port++
	fd := r.socket(r.at[from], UDP, from, r.port)
	defer unix.Close(fd)
	for range count {
		r.must(unix.Sendto(fd, []byte{0}, 0, sockaddr(to, port)))
		if scan {
			port++
		}
	}
}

// counted waits for exactly these counts.
func (r *testNode) counted(want ...Denials) {
	r.Helper()
	require.EventuallyWithT(r, func(c *assert.CollectT) {
		got, err := r.Denials()
		assert.NoError(c, err)
		assert.ElementsMatch(c, want, slices.DeleteFunc(got, func(d Denials) bool { return d.Packets == 0 }))
	}, patience, silence)
}

// twoShops is shop, in which the pod other has a namespace of its own that denies all ingress.
func twoShops() Cluster {
	c := shop()
	c.Pods[other].Namespace = "y"
	c.Policies = append(c.Policies, Policy{Namespace: "y", Name: "all", Ingress: &Isolation{}})
	return c
}

func TestDeniedPacketsAreCounted(t *testing.T) {
	r, c := newTestNode(t, ownNode).wire(), twoShops()
	r.enforce(c)
	r.udpFlows(addressesOf(web), addressesOf(db), dbPort)
	for i := range families() {
		r.sendUDP(addressesOf(outside)[i], addressesOf(db)[i], closedPort, 1, false)
		r.sendUDP(addressesOf(web)[i], addressesOf(other)[i], closedPort, 2, false)
		r.sendUDP(addressesOf(db)[i], addressesOf(outside)[i], closedPort, 3, false)
		r.sendUDP(addressesOf(db)[i], gatewaysOf(db)[i], closedPort, 4, false)
	}
	want := []Denials{
		{Namespace: "x", Packets: 2}, {Namespace: "y", Packets: 4}, {Namespace: "x", Egress: true, Packets: 14},
	}
	r.counted(want...)
	require.True(t, r.read().Equal(withSets(r.desired(), r.portSets())), "counts are not drift")

	moved := twoShops()
	moved.Pods[db].Name, moved.Policies[0].Ingress.Allow = "successor", nil
	for name, event := range map[string]func(){
		"other rules and pods": func() { r.enforce(moved) },
		"a restart":            func() { r.stop(); r.start() },
	} {
		t.Log(name)
		event()
		r.counted(want...)
		r.enforce(c)
		r.counted(want...)
	}
	for _, event := range []func(){ // the kernel's counters end
		func() { r.enforce(Cluster{Pods: c.Pods}) },
		func() { r.enforce(Cluster{}) },
		func() {
			r.counted(want...) // the packets since the last read are lost with the table
			r.must(nft.Flush(r.node.NS))
			require.Eventually(t, func() bool { return r.read().Active }, patience, silence)
		},
	} {
		before := r.inKernel("denied_ingress/x")
		r.sendUDP(addressesOf(outside)[0], addressesOf(db)[0], closedPort, 5, false)
		want[0].Packets += 5
		require.Eventually(t, func() bool { return r.inKernel("denied_ingress/x") == before+5 }, patience, silence)
		event()
		r.enforce(c)
		r.counted(want...)
	}
}

// inKernel reads a counter without the enforcer's knowledge.
func (r *testNode) inKernel(counter string) uint64 {
	w, err := nft.Open(r.node.NS, familyINet, r.config.table())
	r.must(err)
	defer w.Close()
	all, err := w.Counters()
	r.must(err)
	return all[counter]
}

func TestDeniedPacketsAreLogged(t *testing.T) {
	var log logBuffer
	r := newTestNode(t, log.option).wire()
	r.enforce(Cluster{}) // starts connection tracking
	udpFlows := r.udpFlows(addressesOf(farWeb), addressesOf(db), 300)
	r.enforce(shop())
	log.awaitListener(t)
	for i := range families() {
		from, to := addressesOf(other)[i], addressesOf(db)[i]
		r.sendUDP(from, to, closedPort, 3, false)
		r.sendUDP(to, addressesOf(outside)[i], 53, 1, false)
		require.False(t, udpFlows[i].passes(server, silence))
		log.await(t, fmt.Sprintf("direction=egress from=%v from_pod=x/pod0 to=%v protocol=udp port=53\n",
			to, addressesOf(outside)[i]))
		log.await(t, fmt.Sprintf("direction=ingress from=%v from_pod=x/pod2 to=%v to_pod=x/pod0 protocol=udp port=256\n",
			from, to))
		log.await(t, fmt.Sprintf("from=%v from_pod=x/pod3 to=%v to_pod=x/pod0 protocol=udp port=300 reply=true\n",
			addressesOf(farWeb)[i], to))
	}
	require.Empty(t, r.Problems())
	require.True(t, r.read().Equal(r.desired()), "the elements that packets add are not drift")
}

func TestAFloodDoesNotHideOtherClients(t *testing.T) {
	var log logBuffer
	r := newTestNode(t, log.option).wire()
	r.enforce(shop())
	log.awaitListener(t)
	const flood, portion = 2000, 100 // a portion fits into the kernel's queues
	began, sent := time.Now(), uint64(0)
	for _, from := range []int{other, outside} { // the first one scans ports
		for port := uint16(1000); port < 1000+flood; port += portion {
			if from == other {
				r.sendUDP(addressesOf(from)[0], addressesOf(db)[0], port, portion, true)
			} else {
				r.sendUDP(addressesOf(from)[0], addressesOf(db)[0], closedPort, portion, false)
			}
			sent += portion
			r.counted(Denials{Namespace: "x", Packets: sent})
		}
	}
	log.await(t, "from=10.0.2.6 to=10.0.1.2")

	count := func(text string) int { return strings.Count(log.String(), text) }
	require.LessOrEqual(t, count("from=10.0.1.4 "), burstOfClient+2*linesOfClient*int(1+time.Since(began).Seconds()))
	require.LessOrEqual(t, count("from=10.0.2.6 "), 1+int(time.Since(began)/(repeatAfter/2)))
	require.Eventually(t, func() bool { return count("packet denied")+int(r.omitted()) == 2*flood }, patience, silence)
	if !testenv.Everything(t) { // the report takes omittedInterval
		return
	}
	require.Eventually(t, func() bool {
		all := count("packet denied")
		for _, m := range regexp.MustCompile(`not logged.* packets=(\d+)`).FindAllStringSubmatch(log.String(), -1) {
			n, _ := strconv.Atoi(m[1])
			all += n
		}
		return all == 2*flood
	}, patience, silence)
}

func TestAGroupInUseIsAProblem(t *testing.T) {
	var log logBuffer
	r := newTestNode(t).wire(TCP, UDP)
	r.stop()
	var otherListener *nft.Listener
	r.must(r.node.Do(func() (err error) {
		otherListener, err = nft.Listen(logGroup)
		return err
	}))
	defer otherListener.Close()
	r.options = append(r.options, log.option)
	r.start()
	r.enforce(shop())
	require.Eventually(t, func() bool { return len(r.Problems()) == 1 }, patience, silence)
	found := requireProblem(t, r.Enforcer, codes.DenialsNotLogged, "")
	require.Contains(t, found, "group 77 of nflog: another program uses it")
	r.reach(true, addressesOf(web), addressesOf(db), dbPort)
	r.reach(false, addressesOf(other), addressesOf(db), dbPort)

	otherListener.Close()
	log.awaitListener(t)
	require.Empty(t, r.Problems())
	r.sendUDP(addressesOf(db)[0], addressesOf(other)[0], 53, 1, false)
	log.await(t, "port=53")
}

// The options change in place, so the counters stay.
func TestOptionsChangeWithoutAnotherTable(t *testing.T) {
	r, rules := newTestNode(t), Compile("here", twoShops())
	r.stop()
	audit := &Audit{Namespaces: []string{"x"}}
	r.must(r.kernel.withTable(func(w *nft.Conn) (err error) {
		var have nft.Table
		for _, c := range []Config{{}, {LogGroup: 1}, {LogGroup: 2, Audit: audit}, {Audit: &Audit{All: true}}, {}} {
			want := layout{}.next(rules, c).Table
			before, _ := w.Header()
			r.must(w.Update(have, want))
			after, _ := w.Header()
			require.True(t, !before.Exists || before.Handle == after.Handle)
			have, err = w.Read()
			r.must(err)
			require.True(t, have.Equal(want))
		}
		return nil
	}))
}

func TestSavedRulesCountLogAndAudit(t *testing.T) {
	var log logBuffer
	r, c := newTestNode(t, log.option, auditing("y")).wire(TCP, UDP), twoShops()
	r.enforce(c)
	log.awaitListener(t)
	for i := range families() {
		r.sendUDP(addressesOf(web)[i], addressesOf(other)[i], dbPort, 1, false)
		r.sendUDP(addressesOf(outside)[i], addressesOf(db)[i], dbPort, 1, false)
	}
	require.Eventually(t, func() bool { return strings.Count(log.String(), "port=255") >= 4 }, patience, silence)
	r.stop()
	file := filepath.Join(t.TempDir(), "ruleset")
	r.must(os.WriteFile(file, []byte("flush ruleset\n"+r.run("nft", "list ruleset")), 0o600))
	r.run("nft", "-f", file)
	r.reach(true, addressesOf(web), addressesOf(other), dbPort)
	r.reach(false, addressesOf(outside), addressesOf(db), dbPort)

	before := r.inKernel("denied_ingress/x")
	require.Greater(t, before, uint64(2))
	r.start()
	r.enforce(c)
	require.True(t, r.read().Equal(r.desired()))
	require.GreaterOrEqual(t, r.inKernel("denied_ingress/x"), before)
}

// The plugin takes the addresses of a pod without policies out of the table.
func TestPurgeLeavesNothingOfAnAuditedPod(t *testing.T) {
	var log logBuffer
	r := newTestNode(t, log.option, auditing("x"))
	r.enforce(shop())
	r.stop()
	r.must(r.kernel.withTable(func(w *nft.Conn) error { return w.Purge(addressesOf(db)[0].AsSlice()) }))
	sets := r.read().Sets
	for _, name := range slices.Sorted(maps.Keys(sets)) {
		require.False(t, slices.ContainsFunc(sets[name].Keys, func(k nft.Key) bool {
			return addressIn(k) == addressesOf(db)[0]
		}), name)
	}
	require.NotEmpty(t, sets["audit_ingress_v6"].Keys)
}

func TestGuestWithoutLog(t *testing.T) {
	r := enforceWithout(t, codes.DenialsNotLogged)
	require.NotZero(t, r.inKernel("audited_ingress/y"))
}

func TestGuestWithoutCounters(t *testing.T) {
	enforceWithout(t, codes.DenialsNotCounted)
}

// enforceWithout requires that policies and audit mode hold in a guest that lacks modules, also after a restart.
func enforceWithout(t *testing.T, code string) *testNode {
	testenv.InGuest(t)
	var log logBuffer
	r := newTestNode(t, routed, log.option, auditing("y")).wire(TCP, UDP)
	for range 2 {
		r.restart(r.options...)
		r.enforce(twoShops())
		r.must(r.Wait(t.Context(), attachmentOf(podAt(db, "db"))))
		requireProblem(t, r.Enforcer, code, "")
		require.ErrorIs(t, r.Problems()[0], errors.ErrUnsupported)
		require.True(t, r.read().Equal(r.desired()))
	}
	r.reach(true, addressesOf(farWeb), addressesOf(db), dbPort)
	r.reach(false, addressesOf(outside), addressesOf(db), dbPort)
	r.reach(true, addressesOf(outside), addressesOf(other), dbPort)
	return r
}

// BenchmarkDenied sends datagrams that the node drops: to one port, and to a new port each time.
func BenchmarkDenied(b *testing.B) {
	node := func(name string, scan bool, options ...func(*Config)) variant {
		r := newTestNode(b, options...).wire()
		r.enforce(shop())
		from, to := addressesOf(other)[0], addressesOf(db)[0]
		fd, port := r.socket(r.at[from], UDP, from, dbPort), uint16(closedPort)
		b.Cleanup(func() { _ = unix.Close(fd) })
		return variant{name, func(int) {
			for range burst {
				if scan {
					port = max(port+1, closedPort)
				}
				_ = unix.Sendto(fd, nil, 0, sockaddr(to, port))
			}
		}}
	}
	logging := func(c *Config) { c.LogGroup = logGroup }
	compare(b, burst,
		node("count", false), node("log", false, logging), node("scan", true), node("log-scan", true, logging))
}
