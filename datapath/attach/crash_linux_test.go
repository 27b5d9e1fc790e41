package attach_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"github.com/cilium/ebpf/pin"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/internal/crash"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// agent is the job of a child process. It runs in the near namespace.
type agent struct {
	Paths    paths
	Design   design
	Job      string
	WaitAt   int            // the step before which it waits for the end of its standard input
	Other    int            // a second interface
	Takeover ebpf.ProgramID // of the clsact filter that the agent adds
}

func newAgent(w *wire, job string, d design) agent {
	ag := agent{Paths: w.paths, Design: d, Job: job}
	ag.Paths.NetNS = ""
	return ag
}

func (ag agent) filter(priority uint16) attach.Clsact {
	return attach.Clsact{Interface: ag.Paths.Index, Egress: true, Priority: priority}
}

func (ag agent) first() attach.TCX {
	return attach.TCX{Interface: ag.Paths.Index, Egress: true, Before: "*"}
}

// before and after return the points of the old and the new generation. Each has a point that the other lacks.
func (ag agent) before() attach.Points { return ag.with(ag.filter(1)) }

func (ag agent) after() attach.Points {
	added := ag.filter(2)
	added.Takeover = ag.Takeover
	return ag.with(added)
}

func (ag agent) with(point attach.Point) attach.Points {
	points := ag.Paths.points(ag.Design.Kinds...)
	points[point] = "extra"
	if slices.Contains(ag.Design.Kinds, tcx) {
		points[ag.first()] = "extra"
	}
	if ag.Other != 0 {
		points[attach.TCX{Interface: ag.Other}], points[attach.Clsact{Interface: ag.Other}] = "extra", "extra"
	}
	return points
}

func runAgent(text string) error {
	var ag agent
	if err := json.Unmarshal([]byte(text), &ag); err != nil {
		return err
	}
	l, err := ag.Design.loader()
	if err == nil {
		_, err = crash.Before(ag.WaitAt, func() {
			fmt.Print("waiting")
			_, _ = io.Copy(io.Discard, os.Stdin)
		}, unix.SYS_SENDTO) // netlink requests
	}
	if err != nil {
		return err
	}
	a, err := attach.Open(context.Background(), ag.Paths.Root, "agent")
	if err != nil {
		return err
	}
	switch ag.Job {
	case "start", "upgrade":
		err = l.activate(a, ag.after())
	case "rollback":
		if err = l.activate(a, ag.after()); err == nil {
			err = a.Rollback()
		}
	case "fail":
		if l.activate(a, ag.Paths.failing(ag.after())) == nil {
			err = errors.New("the activation did not fail")
		}
	case "detach":
		err = a.Detach()
	}
	return errors.Join(err, attach.Retire(a), a.Close())
}

// interrupt runs the agent, and calls fn while the agent is stopped before a change. It reports whether the agent has
// that many steps, and returns its error message. The caller's goroutine is locked to its thread.
func (ag agent) interrupt(t *testing.T, step int, fn func(*os.Process)) (reached bool, message string) {
	ag.WaitAt = step + 1
	var stderr strings.Builder
	cmd := child(string(must(json.Marshal(ag))(t)))
	cmd.Stderr = &stderr
	resume, output := must(cmd.StdinPipe())(t), must(cmd.StdoutPipe())(t)
	require.NoError(t, cmd.Start())
	defer kill(cmd.Process)
	reached = failure(output.Read(make([]byte, 16))) == nil
	if reached {
		fn(cmd.Process)
	}
	require.NoError(t, resume.Close())
	_ = cmd.Wait() // the message has its error
	return reached, stderr.String()
}

func kill(p *os.Process) { _ = p.Kill() }

// eachStep calls fn in the near namespace for every stride-th step, until fn reports that the agent has ended earlier.
func (w *wire) eachStep(t *testing.T, stride int, fn func(step int) (reached bool)) {
	step := stride - 1
	defer func() { t.Logf("last step: %d", step) }()
	require.NoError(t, w.near.Do(func() error {
		for fn(step) {
			step += stride
		}
		return nil
	}))
	require.Greater(t, step, stride, "the agent was interrupted")
}

// thorough reports whether a case runs at every step and with all kinds of points. In CI only the main case does.
func thorough(t *testing.T, main bool) bool {
	return main && testenv.Everything(t) || testenv.Scale(t, 1) > 1
}

func stride(t *testing.T, main bool) int {
	switch {
	case thorough(t, main):
		return 1
	case testenv.Everything(t):
		return 4
	}
	return 29
}

// objects are the IDs of programs, maps and links.
type objects map[any]bool

func (o objects) addPinned(t *testing.T, root string) {
	require.NoError(t, filepath.WalkDir(root, func(path string, file fs.DirEntry, err error) error {
		if err != nil || !file.Type().IsRegular() {
			return err
		}
		object := must(pin.Load(path, nil))(t)
		switch object := object.(type) {
		case *ebpf.Program:
			o[idOf(t, object)] = true
		case *ebpf.Map:
			id, _ := must(object.Info())(t).ID()
			o[id] = true
		case link.Link:
			info := must(object.Info())(t)
			o[info.ID], o[info.Program] = true, true
		}
		return object.Close()
	}))
}

func (o objects) requireFreed(t *testing.T) {
	require.NotEmpty(t, o)
	for id := range o {
		rig.Await(t, fmt.Sprintf("%T %v is freed", id, id), func() bool { return !exists(id) })
	}
}

func exists(id any) bool {
	var object io.Closer
	var err error
	switch id := id.(type) {
	case ebpf.ProgramID:
		object, err = ebpf.NewProgramFromID(id)
	case ebpf.MapID: // not opened: the kernel leaks a PROG_ARRAY that is opened and closed while it waits to be emptied
		next, err := ebpf.MapGetNextID(id - 1)
		return next == id || err != nil && !errors.Is(err, fs.ErrNotExist)
	case link.ID:
		object, err = link.NewFromID(id)
	}
	if err == nil {
		object.Close()
	}
	return !errors.Is(err, fs.ErrNotExist)
}

// reset attaches the old generation, and returns its number.
func (ag agent) reset(t *testing.T, w *wire) int {
	a, l := w.open(t, "agent"), must(ag.Design.loader())(t)
	defer l.extensions.Close()
	defer a.Close()
	require.NoError(t, l.activate(a, ag.before()))
	return a.Active().Number
}

// recovered opens the attachment, checks that it has one whole generation and nothing else, and returns
// its number or 0.
func (ag agent) recovered(t *testing.T, w *wire, old int) int {
	a := w.open(t, "agent")
	defer a.Close()
	g, points, unused := a.Active(), ag.after(), ag.filter(1)
	if g == nil {
		require.Equal(t, []string{"links"}, files(t, w.Root+"/agent"))
		require.Empty(t, files(t, w.Root+"/agent/links"))
		for point := range points {
			require.Empty(t, names(t, point)+names(t, unused), "%v", point)
		}
		return 0
	}
	if g.Number == old {
		points, unused = ag.before(), ag.filter(2)
	}
	requireRuns(t, a, g, points)
	require.NotContains(t, names(t, unused), "extra")
	require.Equal(t, []string{fmt.Sprint(g.Number, "-active"), "links"}, files(t, w.Root+"/agent"))
	return g.Number
}

// overtake puts a foreign program before the agent's first program, so that the next activation has to move a link.
func (ag agent) overtake(t *testing.T) io.Closer {
	other := temporary(t)
	if slices.Contains(ag.Design.Kinds, tcx) {
		must(other.Apply(bare(t, single(ebpf.SchedCLS, "foreign", exit(-1))), attach.Points{ag.first(): "foreign"}))(t)
	}
	return other
}

// killUnderTraffic kills an agent before each change that it makes. The guards hold before, during and after
// the recovery.
func killUnderTraffic(t *testing.T, job string, d design, stride int) {
	w := newWire(t, d.Kinds...)
	ag, seen := newAgent(w, job, d), objects{}
	if job == "fail" {
		filter := ag.filter(2)
		filter.NetNS = w.NetNS
		g := must(temporary(t).Apply(bare(t, single(ebpf.SchedCLS, "foreign", exit(-1))),
			attach.Points{filter: "foreign"}))(t)
		ag.Takeover = idOf(t, g.Collection.Programs["foreign"])
	}
	traffic := sync.OnceValue(func() *flood { return w.trickle(t, d.Kinds...) })
	w.eachStep(t, stride, func(step int) bool {
		old, f := ag.reset(t, w), traffic()
		defer ag.overtake(t).Close()
		reached, message := ag.interrupt(t, step, kill)
		require.Empty(t, message)
		f.check(t)
		seen.addPinned(t, w.Root)
		newRuns := slices.ContainsFunc(must(attach.List(w.Root))(t)[0].Points, func(p attach.PointStatus) bool {
			return p.Generation > old
		})
		if step%3 == 0 { // the recovery is killed, too
			_, message = newAgent(w, "recover", d).interrupt(t, step%23, kill)
			require.Empty(t, message)
			f.check(t)
		}
		switch number := ag.recovered(t, w, old); {
		case job == "fail":
			require.Equal(t, old, number)
			require.Equal(t, "foreign", names(t, ag.filter(2)))
		case job == "upgrade" && (newRuns || !reached):
			require.Greater(t, number, old, "hooks that have run stay")
		case job == "rollback" && !reached:
			require.Equal(t, old, number)
		}
		f.check(t)
		return reached
	})
	traffic().stop()
	require.NoError(t, w.near.Do(func() error { return w.open(t, "agent").Detach() }))
	delete(seen, ag.Takeover)
	seen.requireFreed(t)
}

func crashDesign(t *testing.T, main bool) design {
	if thorough(t, main) {
		return design{Kinds: []kind{tcx, clsact, xdp, cgroup, tailCall}, TailCalls: true}
	}
	return design{Kinds: []kind{tcx}}
}

func TestKillAtEveryStep(t *testing.T) {
	for _, job := range []string{"upgrade", "fail", "rollback"} {
		t.Run(job, func(t *testing.T) {
			t.Parallel()
			killUnderTraffic(t, job, crashDesign(t, job == "upgrade"), stride(t, job == "upgrade"))
		})
	}
}

// After a kill during the first activation or during Detach, all points are attached or none.
func TestKillAtStartAndEnd(t *testing.T) {
	for _, job := range []string{"start", "detach"} {
		t.Run(job, func(t *testing.T) {
			t.Parallel()
			d := crashDesign(t, false)
			w := newWire(t, d.Kinds...)
			ag := newAgent(w, job, d)
			w.eachStep(t, stride(t, false), func(step int) bool {
				a, old := w.open(t, "agent"), 0
				require.NoError(t, errors.Join(a.Detach(), a.Close()))
				if job == "detach" {
					old = ag.reset(t, w)
				}
				reached, message := ag.interrupt(t, step, kill)
				require.Empty(t, message)
				guarded := w.guards(t, tcx)
				attached := ag.recovered(t, w, old) > 0
				require.Equal(t, attached, w.guards(t, tcx))
				if !reached || guarded == (job == "start") {
					require.Equal(t, job == "start", attached, "recovery goes forward")
				}
				return reached
			})
		})
	}
}

// An interface that is deleted at any step does not leave the other points between two generations.
func TestInterfaceDeletedAtEveryStep(t *testing.T) {
	needTCX(t)
	t.Parallel()
	w := newWire(t)
	ag := newAgent(w, "upgrade", design{Kinds: []kind{tcx}})
	w.eachStep(t, stride(t, false), func(step int) bool {
		other := &netlink.Veth{LinkAttrs: netlink.LinkAttrs{Name: "other"}, PeerName: "peer"}
		configure(t, w.near, func(c *nl.Conn) error { return c.AddLink(other) })
		both := ag
		both.Other = other.Index
		old, f := both.reset(t, w), w.trickle(t, tcx)
		defer f.stop()
		reached, message := both.interrupt(t, step, func(*os.Process) {
			configure(t, w.near, func(c *nl.Conn) error { return c.DelLink(other) })
		})
		a := w.open(t, "agent")
		require.NoError(t, a.Remove(attach.TCX{Interface: both.Other}))
		require.NoError(t, a.Remove(attach.Clsact{Interface: both.Other}))
		require.NoError(t, a.Close())
		if ag.recovered(t, w, old) == old {
			require.Contains(t, message, attach.ErrGone.Error())
		} else {
			require.Empty(t, message)
		}
		f.check(t)
		return reached
	})
}

// At any step, a second process is locked out of the attachment, can read it, and can use another attachment of the
// same root. If it takes the place of a new filter first, it keeps the place.
func TestOtherProcessAtEveryStep(t *testing.T) {
	needTCX(t)
	t.Parallel()
	w := newWire(t)
	ag, plan := newAgent(w, "upgrade", design{Kinds: []kind{tcx}}), bare(t, single(ebpf.SchedCLS, "foreign", exit(-1)))
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	w.eachStep(t, stride(t, false), func(step int) bool {
		old, f, other := ag.reset(t, w), w.trickle(t, tcx), w.open(t, "other")
		defer f.stop()
		late := attach.ErrTaken
		reached, message := ag.interrupt(t, step+1, func(*os.Process) { // the first step precedes the lock
			require.ErrorIs(t, failure(attach.Open(ended, w.Root, "agent")), context.Canceled)
			require.GreaterOrEqual(t, must(attach.List(w.Root))(t)[0].Generation, old)
			must(other.Apply(plan, attach.Points{attach.TCX{Interface: w.Index, Before: "tcx"}: "foreign"}))(t)
			late = other.Add(ag.filter(2), "foreign")
		})
		if ag.recovered(t, w, old) == old {
			require.NoError(t, late)
			require.Contains(t, message, attach.ErrTaken.Error())
			require.Equal(t, "foreign", names(t, ag.filter(2)))
		} else {
			require.ErrorIs(t, late, attach.ErrTaken)
			require.Empty(t, message)
		}
		if reached {
			require.Equal(t, "foreign tcx", names(t, w.point(tcx)))
		}
		f.check(t)
		require.NoError(t, errors.Join(other.Detach(), other.Close()))
		return reached
	})
}
