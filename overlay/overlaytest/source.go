package overlaytest

import (
	"context"
	"fmt"
	"runtime/debug"
	"slices"
	"testing"
	"time"

	"github.com/cnikit/cnikit/overlay"
)

// Source checks that a source meets the contract of [overlay.Source], in a subtest for each rule.
//
// fresh returns a new source, and a function that replaces all nodes in its origin, such as a file or a server. The
// kit calls publish before it runs the source, and again for each change; publish must not wait for the source. Both
// functions may stop the test and register cleanups.
func Source(t *testing.T, fresh func(t *testing.T) (source overlay.Source, publish func(nodes []overlay.Node))) {
	t.Helper()
	for _, r := range sourceRules() {
		t.Run(r.name, func(t *testing.T) {
			source, publish := fresh(t)
			r.check(newFeed(caseEnv{t, patience}, source, publish))
		})
	}
}

// A sourceRule is one rule of the contract. check gets a source of its own, which does not run yet.
type sourceRule struct {
	name  string
	check func(*feed)
}

func sourceRules() []sourceRule {
	return []sourceRule{
		{"first/is the whole list", func(f *feed) { checkFirst(f, numbered(1, 600)) }},
		{"first/may be empty", func(f *feed) { checkFirst(f, nil) }},
		{"fields/arrive", checkFields},
		{"fields/change", checkFieldChanges},
		{"fields/of a node behind NAT", checkSiteFields},
		{"node/is added", func(f *feed) { f.follow(numbered(1, 2), numbered(1, 3), numbered(1, 4)) }},
		{"node/is deleted", func(f *feed) { f.follow(numbered(1, 3), numbered(1, 2), numbered(2, 2), nil, numbered(1, 2)) }},
		{"node/stays while it changes", checkChangeInPlace},
		{"node/many change at once", func(f *feed) { f.follow(numbered(1, 50), numbered(26, 100)) }},
		{"node/an invalid one does not hide others", checkInvalidNode},
		{"sink/may be a tracker", checkTracker},
		{"sink/may wrap a tracker", checkWrapper},
		{"sink/gets one call at a time", checkOneAtATime},
		{"end/returns nil", checkEnd},
		{"end/does not deliver afterwards", checkSilenceAfterEnd},
	}
}

// A feed is the fixture of one case: a source with its origin and a sink.
type feed struct {
	caseEnv
	source  overlay.Source
	origin  func([]overlay.Node) // sets the nodes in the system that the source reads
	sink    *recorder
	running *task
}

func newFeed(e caseEnv, source overlay.Source, publish func([]overlay.Node)) *feed {
	return &feed{caseEnv: e, source: source, origin: publish, sink: &recorder{}}
}

// publish passes a copy, which the origin may keep.
func (f *feed) publish(nodes []overlay.Node) {
	copies := make([]overlay.Node, len(nodes))
	for i, n := range nodes {
		copies[i] = clone(n)
	}
	f.origin(copies)
}

// start publishes the first list and runs the source. A panic, such as a failed type assertion, becomes Run's error.
func (f *feed) start(sink overlay.Sink, first []overlay.Node) {
	f.publish(first)
	f.running = f.spawn("Run", func(ctx context.Context) (err error) {
		defer func() {
			if v := recover(); v != nil {
				err = fmt.Errorf("panic: %v\n%s", v, debug.Stack())
			}
		}()
		return f.source.Run(ctx, sink)
	})
}

// await is like eventually, and fails at once if Run has returned.
func (f *feed) await(step string, check func() error) {
	f.Helper()
	f.eventually(step, func() error {
		ended := f.running.ended()
		err := check()
		if err != nil && ended {
			f.Fatalf("%s: %v; Run has returned %v", step, err, f.running.err)
		}
		return err
	})
}

// follow starts the source with the first list, and checks that each list arrives.
func (f *feed) follow(lists ...[]overlay.Node) {
	f.Helper()
	f.followWith(f.sink, f.sink.differs, lists)
}

func (f *feed) followWith(sink overlay.Sink, differs func([]overlay.Node) error, lists [][]overlay.Node) {
	f.Helper()
	for i, list := range lists {
		if i == 0 {
			f.start(sink, list)
		} else {
			f.publish(list)
		}
		f.await(fmt.Sprintf("deliver list %d of %d", i+1, len(lists)), func() error { return differs(list) })
	}
}

// change publishes a list and checks that it arrives.
func (f *feed) change(step string, list ...overlay.Node) {
	f.Helper()
	f.publish(list)
	f.await(step, func() error { return f.sink.differs(list) })
}

// numbered returns valid nodes with the numbers first to last, and only the required fields.
func numbered(first, last int) (nodes []overlay.Node) {
	for i := first; i <= last; i++ {
		nodes = append(nodes, overlay.Node{
			Name: fmt.Sprintf("node-%03d", i), UID: fmt.Sprintf("uid-%d", i),
			PodCIDRs:  []string{fmt.Sprintf("10.%d.%d.0/24", 1+i/256, i%256)},
			Addresses: []string{fmt.Sprintf("198.18.%d.%d", i/250, 1+i%250)},
		})
	}
	return nodes
}

// completeNode returns a node with every field but Private, Site and MAC. Its lists are not sorted, because their order
// is a preference.
func completeNode() overlay.Node {
	return overlay.Node{
		Name: "complete", UID: "uid-complete", Created: time.Date(2025, 3, 1, 12, 0, 0, 0, time.UTC),
		PodCIDRs:  []string{"fd00:9::/64", "10.9.0.0/24"},
		Addresses: []string{"192.0.2.9", "2001:db8::9", "192.0.2.1"},
		Tunnel:    "port=4789,vni=5000,mtu=1450",
		Data:      map[string]string{"public-key": "c2VjcmV0+/8=", "Note_2.a": ` a,b="é" `, "empty": ""},
	}
}

func checkFirst(f *feed, list []overlay.Node) {
	f.follow(list)

	calls, _ := f.sink.history()
	if calls[0].method != "Replace" {
		f.Fatalf("the first call is %s, want Replace", calls[0].method)
	}
	f.must(calls[0].differs(list), "the first Replace marks the list as complete")

	f.change("deliver the second list", append(list, numbered(601, 602)...)...)
}

func checkFields(f *feed) { f.follow([]overlay.Node{completeNode()}) }

func checkFieldChanges(f *feed) {
	n := completeNode()
	f.follow([]overlay.Node{n})

	n.Addresses = []string{"192.0.2.10"}
	f.change("change the addresses", n)
	n.PodCIDRs = []string{"10.9.1.0/24"}
	f.change("change the Pod CIDRs", n)
	n.Tunnel = "port=8472"
	f.change("change Tunnel", n)

	n.Data["public-key"] = "b3RoZXI="
	f.change("change a value of Data", n)
	delete(n.Data, "empty")
	f.change("remove a key of Data", n)

	n.UID, n.Created = "uid-again", n.Created.Add(time.Hour)
	f.change("create the node again", n)
	n.Tunnel, n.Data = "", nil
	f.change("remove Tunnel and Data", n)
}

func checkSiteFields(f *feed) {
	n := numbered(1, 1)[0]
	n.Private, n.Site = []string{"172.16.0.1"}, "east"
	f.follow([]overlay.Node{n})

	n.Private = []string{"172.16.0.2"}
	f.change("change Private", n)
	n.Site = "west"
	f.change("change Site", n)
}

// checkChangeInPlace fails if a node is missing even briefly: a round at that moment would interrupt its traffic.
func checkChangeInPlace(f *feed) {
	list := numbered(1, 2)
	f.follow(list)
	before, _ := f.sink.history()

	list[1].Addresses = []string{"192.0.2.10"}
	f.change("change an address", list...)
	f.change("add other nodes", append(list, numbered(3, 4)...)...)
	f.change("delete other nodes", list...)

	calls, _ := f.sink.history()
	for _, c := range calls[len(before):] {
		if c.nodes[list[0].Name].Name == "" || c.nodes[list[1].Name].Name == "" {
			f.Fatalf("%s removed a node that is still listed; use Upsert alone for a change", c.method)
		}
	}
}

// checkInvalidNode accepts a source that omits the invalid nodes, and a source that leaves them to the planner.
func checkInvalidNode(f *feed) {
	invalid := []overlay.Node{
		{Name: "bad-values", UID: "uid-bad", PodCIDRs: []string{"10.9.0.0/33"}, Addresses: []string{"192.0.2.300"}},
		{Name: "bare", UID: "uid-bare"},
	}
	lacks := func(list []overlay.Node) error {
		calls, _ := f.sink.history()
		for _, n := range list[len(invalid):] {
			if len(calls) == 0 || !calls[len(calls)-1].nodes[n.Name].Equal(n) {
				return fmt.Errorf("the sink lacks %s", n.Name)
			}
		}
		return nil
	}

	f.followWith(f.sink, lacks, [][]overlay.Node{
		slices.Concat(invalid, numbered(1, 2)), slices.Concat(invalid, numbered(1, 3)),
	})
}

// changingLists returns a series of lists with each kind of change. All have the first node.
func changingLists() [][]overlay.Node {
	changed := numbered(1, 3)
	changed[1].Addresses = []string{"192.0.2.10"}
	return [][]overlay.Node{numbered(1, 2), numbered(1, 3), changed, numbered(1, 2), numbered(1, 50), numbered(1, 2)}
}

func newTracker() (*overlay.Tracker, overlay.Local) {
	local := overlay.Local{NodeName: numbered(1, 1)[0].Name}
	return overlay.NewTracker(nil, overlay.TrackerOptions{Local: local}), local
}

func checkTracker(f *feed) {
	tracker, local := newTracker()
	f.followWith(tracker, func(list []overlay.Node) error {
		got, _ := tracker.Topology()
		if want := overlay.Plan(list, local, overlay.Policy{}); !got.Equal(want) {
			return fmt.Errorf("the tracker has\n%vwant\n%v", got, want)
		}
		return nil
	}, changingLists())
}

func checkWrapper(f *feed) {
	tracker, _ := newTracker()
	f.followWith(&wrapper{tracker, f.sink}, f.sink.differs, changingLists())
}

// stallSink starts the source, and returns while a call to the sink is blocked until release.
func (f *feed) stallSink() (release func()) {
	f.Helper()
	f.follow(numbered(1, 2))

	before, _ := f.sink.history()
	release = f.sink.hold()
	f.Cleanup(release)

	f.publish(numbered(1, 3))
	f.await("deliver a new node", func() error {
		if calls, _ := f.sink.history(); len(calls) == len(before) {
			return fmt.Errorf("the sink still has %d calls", len(calls))
		}
		return nil
	})
	return release
}

func checkOneAtATime(f *feed) {
	release := f.stallSink()
	f.publish(numbered(1, 4))
	time.Sleep(grace)
	release()

	f.await("deliver a change that was made during a call", func() error { return f.sink.differs(numbered(1, 4)) })
	if _, overlapped := f.sink.history(); overlapped {
		f.Fatal("the sink was called before an earlier call had returned")
	}
}

func checkEnd(f *feed) {
	f.follow(numbered(1, 2))
	f.mustEndWithContext(f.running)
}

// checkSilenceAfterEnd checks that a canceled Run waits for a sink call in progress, and makes none after it
// returns.
func checkSilenceAfterEnd(f *feed) {
	release := f.stallSink()
	f.running.cancel()
	if f.running.endsWithin(grace) {
		f.Fatal("Run returned during a call of the sink")
	}

	release()
	_ = f.stopTask(f.running) // its error has a case of its own

	before, _ := f.sink.history()
	f.publish(numbered(1, 4))
	time.Sleep(grace)
	if calls, _ := f.sink.history(); len(calls) > len(before) {
		f.Fatalf("%s was called after Run had returned", calls[len(before)].method)
	}
}
