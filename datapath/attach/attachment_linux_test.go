package attach_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime/debug"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/internal/advice"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const nobody = 65534

func TestStatus(t *testing.T) {
	needTCX(t)
	t.Parallel()
	w := newWire(t)
	a := w.open(t, "pod.default/eth0")
	must(a.Apply(must(design{Kinds: []kind{tcx}, Hooks: 2}.plan())(t), w.points(tcx)))(t)
	require.True(t, w.guards(t, tcx))
	require.NoError(t, a.Close())
	all := must(attach.List(w.Root))(t)
	require.Len(t, all, 1)
	assert.Regexp(t, `^pod.default/eth0, generation 1 active
  TCX ingress of interface \d+ in /\S+: tcx of generation 1
  tcx: pre acme.io/idle1, pasted, runs [1-9]\d*, terminations 0
  tcx: pre acme.io/guard, pasted, runs [1-9]\d*, terminations 1
$`, all[0].String())

	a = w.open(t, all[0].Name)
	must(a.Apply(must(design{Kinds: []kind{clsact}, Hooks: 2}.plan())(t), w.points(clsact)))(t)
	assert.Zero(t, must(a.Status())(t).Counters[1].Terminations, "other hooks do not inherit the counts")
	assert.Empty(t, must(attach.List(w.Root+"/absent"))(t))
}

func TestAnyNameWorks(t *testing.T) {
	t.Parallel()
	w := &wire{paths: paths{Root: bpffs(t)}}
	spec := single(ebpf.SchedCLS, "p", exit(-1))
	long := strings.Repeat("a.b-", 63) + "c"
	spec.Maps = map[string]*ebpf.MapSpec{long + long + "1": cell(""), long + long + "2": cell(""), "../x": cell("")}
	want := []string{long, "..", "a/b", "a:b", "a.b", "a%2Fb", "ü ß"}
	for _, name := range want {
		a := w.open(t, name)
		require.NoError(t, errors.Join(failure(a.Apply(bare(t, spec), attach.Points{})), a.Close()))
		assert.Len(t, w.open(t, name).Active().Collection.Maps, 3)
	}
	var got []string
	for _, s := range must(attach.List(w.Root))(t) {
		got = append(got, s.Name)
	}
	assert.ElementsMatch(t, want, got)
}

func TestOpenRefuses(t *testing.T) {
	t.Parallel()
	root, plain := bpffs(t), t.TempDir()
	require.NoError(t, os.Mkdir(root+"/wide", 0o700))
	require.NoError(t, os.Chmod(root+"/wide", 0o777))
	require.NoError(t, os.Mkdir(root+"/theirs", 0o700))
	require.NoError(t, os.Chown(root+"/theirs", nobody, nobody))
	require.NoError(t, os.Mkdir(root+"/ours", 0o700))
	require.NoError(t, os.Symlink("ours", root+"/link"))
	for _, c := range [][3]string{
		{root, "", "use 1 to 255"}, {root, strings.Repeat("a", 256), "use 1 to 255"}, {"acme", "a", "absolute path"},
		{plain + "/acme", "a", "mount -t bpf"}, {root + "/acme.io", "a", "has a dot"},
		{root, "wide", "mode 0777"}, {root, "theirs", "owner 65534"}, {root, "link", "is not a directory"},
		{root + "/wide", "a", "other users can change"}, {root + "/theirs", "a", "other users can change"},
	} {
		assert.ErrorContains(t, failure(attach.Open(t.Context(), c[0], c[1])), c[2])
	}
	for _, dir := range []string{plain, root + "/wide", root + "/theirs", root + "/ours"} {
		assert.Empty(t, files(t, dir))
	}
}

func TestForeignPinsStay(t *testing.T) {
	needTCX(t)
	t.Parallel()
	w := newWire(t)
	pins := []string{"beside", "a/inside", "a/links/inside", "a/7-notes/inside", "a/1-retired/inside"}
	for _, pin := range pins {
		m, path := must(ebpf.NewMap(cell("")))(t), filepath.Join(w.Root, pin)
		require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
		require.NoError(t, errors.Join(m.Pin(path), m.Close()))
	}
	require.NoError(t, os.Chown(w.Root+"/a/1-retired", nobody, nobody))
	a := w.open(t, "a")
	must(a.Apply(guarded(t, tcx), w.points(tcx)))(t)
	assert.Equal(t, fs.ModeDir|0o700, must(os.Stat(w.Root+"/a/2-active"))(t).Mode())
	require.NoError(t, errors.Join(a.Detach(), a.Close()))
	for _, pin := range pins {
		assert.FileExists(t, filepath.Join(w.Root, pin))
	}
}

// A generation stays whole while one of its points cannot be read.
func TestGenerationInDoubtStays(t *testing.T) {
	t.Parallel()
	w := newWire(t)
	a, plan := w.open(t, "a"), must(design{Kinds: []kind{clsact}, TailCalls: true}.plan())(t)
	require.NoError(t, w.near.Do(func() error { return failure(a.Apply(plan, paths{Index: w.Index}.points(clsact))) }))
	require.NoError(t, w.far.Do(func() error {
		assert.ErrorContains(t, a.Detach(), "retire generation 1")
		assert.Error(t, a.Close())
		a = w.open(t, "a")
		assert.ErrorIs(t, must(a.Status())(t).Points[0].Err, advice.SetNetNS)
		return nil
	}))
	assert.True(t, w.guards(t, clsact))
	require.NoError(t, w.near.Do(a.Close))
	assert.False(t, w.guards(t, clsact))
	assert.Empty(t, files(t, w.Root))
}

// Later versions have to read this format, because the pins outlive an upgrade of the agent.
func TestStoredFormat(t *testing.T) {
	needTCX(t)
	t.Parallel()
	w := newWire(t)
	a, dir := w.open(t, "a"), w.Root+"/a/1-active"
	g := must(a.Apply(guarded(t, tcx), attach.Points{w.place(tcx, "*", ""): "tcx"}))(t)
	assert.Equal(t, []string{"manifest", "maps", "points", "programs"}, files(t, dir))
	key := files(t, w.Root+"/a/links")[0]
	assert.Regexp(t, `^tcx-ingress-ns\d+-if\d+\+before\+%2A$`, key)
	assert.JSONEq(t, fmt.Sprintf(`{"Kind": "TCX", "Program": "tcx", "Point": {"Interface": %d, "NetNS": %q, "Egress": false, "Before": "*", "After": "", "Takeover": 0}}`, w.Index, w.NetNS),
		must(os.Readlink(dir+"/points/"+key))(t))
	m := must(ebpf.LoadPinnedMap(dir+"/manifest", nil))(t)
	defer m.Close()
	counters, _ := must(g.Collection.Maps[datapath.CountersMap].Info())(t).ID()
	manifest := string(must(m.LookupBytes(uint32(0)))(t))
	assert.JSONEq(t, fmt.Sprintf(`{"Version": 1, "Slots": null, "Dir": %q,
		"Programs": {"extra": {"ID": %d, "Type": 3, "AttachType": 0}, "tcx": {"ID": %d, "Type": 3, "AttachType": 0}},
		"Maps": {"dp_counters": {"Type": 6, "Contents": "6d00068acd5b1a3c72d6189037f3311a", "ID": %d, "Definition": {}}},
		"Hooks": [{"Entrypoint": "tcx", "Owner": "acme.io", "Name": "guard", "Kind": 1, "Composition": 1, "Element": 0}]}`,
		w.Root+"/a", idOf(t, g.Collection.Programs["extra"]), idOf(t, g.Collection.Programs["tcx"]), counters), manifest)

	require.NoError(t, a.Close())
	require.NoError(t, os.Symlink(`{"Kind": "Future"}`, dir+"/points/future"))
	assert.ErrorContains(t, failure(attach.Open(t.Context(), w.Root, "a")), `unknown kind of hook point "Future"`)
	require.NoError(t, m.Put(uint32(0), []byte(strings.Replace(manifest, `"Version":1`, `"Version":2`, 1))))
	assert.ErrorContains(t, failure(attach.List(w.Root)), "format 2")
	assert.True(t, w.guards(t, tcx))
}

// Users of one attachment take turns, and a reader always finds an attached generation.
func TestConcurrentUse(t *testing.T) {
	needTCX(t)
	t.Parallel()
	w := newWire(t)
	plan, rounds := guarded(t, tcx), 2
	if testenv.Everything(t) {
		rounds = testenv.Scale(t, 20)
	}
	var users sync.WaitGroup
	for range 3 {
		users.Go(func() {
			for range rounds {
				a, err := attach.Open(t.Context(), w.Root, "a")
				if !assert.NoError(t, err) {
					return
				}
				var calls sync.WaitGroup
				for range 2 {
					calls.Go(func() {
						assert.NoError(t, errors.Join(failure(a.Apply(plan, w.points(tcx))), attach.Retire(a, a), failure(a.Status())))
					})
				}
				calls.Wait()
				assert.NoError(t, a.Close())
				if all, err := attach.List(w.Root); assert.NoError(t, err) {
					assert.NotZero(t, all[0].Generation)
					assert.NoError(t, all[0].Points[0].Err)
				}
			}
		})
	}
	users.Wait()
	assert.Equal(t, []string{fmt.Sprint(6*rounds, "-active"), "links"}, files(t, w.Root+"/a"))
}

// An unused generation whose directory someone has removed must not block all later changes.
func TestRemovedGenerationsAreRetired(t *testing.T) {
	t.Parallel()
	w := newWire(t, clsact)
	a, plan, points := w.open(t, "a"), guarded(t, clsact), w.points(clsact)
	must(a.Apply(plan, points))(t)

	require.NoError(t, must(a.Load(plan, attach.LoadOptions{}))(t).Activate(points))
	require.NoError(t, os.RemoveAll(w.Root+"/a/1-replaced"))
	require.NoError(t, attach.Retire(a))

	loaded := must(a.Load(plan, attach.LoadOptions{}))(t)
	require.NoError(t, os.RemoveAll(w.Root+"/a/3-loaded"))
	require.NoError(t, loaded.Discard())

	require.NoError(t, must(a.Load(plan, attach.LoadOptions{}))(t).Activate(points))
	require.NoError(t, os.RemoveAll(w.Root+"/a/2-replaced"))
	requireRuns(t, a, must(a.Apply(plan, points))(t), points)
	assert.Equal(t, []string{"5-active", "links"}, files(t, w.Root+"/a"))
}

func TestCloseLeavesNothing(t *testing.T) {
	needTCX(t)
	w := newWire(t)
	defer debug.SetGCPercent(debug.SetGCPercent(-1)) // the collector would close leaked descriptors
	before := files(t, "/proc/self/fd")
	a, plan := temporary(t), must(design{Kinds: []kind{tcx, clsact}, TailCalls: true}.plan())(t)
	must(a.Apply(plan, w.points(tcx, clsact)))(t)
	require.Error(t, failure(a.Apply(plan, w.failing(w.points(tcx)))))
	g := must(a.Load(plan, attach.LoadOptions{}))(t)
	require.NoError(t, errors.Join(failure(a.Status()), a.Close()))
	assert.Empty(t, names(t, w.point(tcx))+names(t, w.point(clsact)))
	assert.LessOrEqual(t, len(files(t, "/proc/self/fd")), len(before))
	testenv.Closed(t, a, []string{"Active"}, plan, w.point(tcx), w.points(tcx))
	assert.ErrorIs(t, g.Activate(nil), fs.ErrClosed)
	assert.ErrorIs(t, attach.Retire(a), fs.ErrClosed)
}

// An agent of another user needs only CAP_BPF and CAP_NET_ADMIN.
func TestWithoutSysAdmin(t *testing.T) {
	t.Parallel()
	kinds := []kind{tcx, clsact, xdp, cgroup}
	if testenv.Before(6, 6) {
		kinds = kinds[1:]
	}
	w := newWire(t, kinds...)
	require.NoError(t, errors.Join(os.Chmod(filepath.Dir(filepath.Dir(w.Root)), 0o755), os.Chmod(w.Cgroup, 0o755)))
	for range 2 {
		cmd := child(string(must(json.Marshal(newAgent(w, "upgrade", design{Kinds: kinds, TailCalls: true})))(t)))
		cmd.SysProcAttr = &syscall.SysProcAttr{
			Credential: &syscall.Credential{Uid: nobody, Gid: nobody}, AmbientCaps: []uintptr{unix.CAP_BPF, unix.CAP_NET_ADMIN},
		}
		cmd.Stderr = t.Output()
		require.NoError(t, w.near.Do(cmd.Run))
	}
	w.trickle(t, kinds...).check(t)
	assert.ErrorIs(t, failure(attach.Open(t.Context(), w.Root, "agent")), fs.ErrPermission)
	assert.Empty(t, must(attach.List(w.Root))(t))
}

func TestExitHandlersNamePerfmon(t *testing.T) {
	t.Parallel()
	a := newWire(t).open(t, "a")
	hook := datapath.Hook{
		Owner: "acme.io", Name: "sound", Entrypoint: "entry", Kind: datapath.Post,
		Collection: single(ebpf.SchedCLS, "hook", exit(-1)), Program: "hook",
	}
	plan := must(datapath.NewPlan(single(ebpf.SchedCLS, "entry", exit(0)), []datapath.Hook{hook},
		datapath.Options{ExitHandlers: "entry"}))(t)
	var err error
	testenv.WithoutPerfmon(t, func() { _, err = a.Load(plan, attach.LoadOptions{}) })
	assert.ErrorContains(t, err, "lacks CAP_PERFMON")
	assert.NotErrorAs(t, err, new(*datapath.HookError))
	assert.NoError(t, failure(a.Load(plan, attach.LoadOptions{})))
}
