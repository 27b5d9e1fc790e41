package extension_test

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/internal/bpf"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// These tests are about a host at rest: what it spends on an attachment, and that it still notices all damage.

// age makes a tree look as if nothing had changed for years, and returns its files.
func age(t *testing.T, dir string) (files []string) {
	require.NoError(t, filepath.WalkDir(dir, func(file string, d fs.DirEntry, err error) error {
		files = append(files, file)
		if err != nil || !d.IsDir() {
			return err
		}
		return os.Chtimes(file, time.Time{}, time.Unix(1e9, 0))
	}))
	return files
}

// filtered returns an attachment with a TC filter, which works on all kernels.
func filtered(namespace string) (extension.Attachment, attach.Clsact) {
	a, point := pod("a"), attach.Clsact{Interface: 1, NetNS: namespace}
	a.Points = attach.Points{point: entry}
	return a, point
}

func TestBothDirectoriesShowTheLossOfAnyPin(t *testing.T) {
	t.Parallel()
	r := newRig(t, extension.Options{})
	a, _ := filtered(newNamespace(t).Path())
	r.add("guard", extension.Always, &script{})
	require.NoError(t, r.Attach(t.Context(), a))
	r.stop()

	dir := r.options.Root + "/attachments/a"
	restore, untouched := extension.HoldPins(t, dir)
	settle := func() []string {
		files := age(t, dir)
		require.False(t, must(restore())(t))
		require.True(t, untouched())
		return files
	}

	for _, file := range settle() {
		require.NoError(t, os.RemoveAll(file))
		require.False(t, untouched(), file)
		require.True(t, must(restore())(t), file)
		require.False(t, untouched(), file)

		settle()
		require.NoError(t, os.Rename(file, r.options.Root+"/moved"))
		require.False(t, untouched(), file)
		require.NoError(t, os.Rename(r.options.Root+"/moved", file))
		settle()
	}

	require.NoError(t, unix.Mount("bpf", dir+"/links", "bpf", 0, ""))
	age(t, dir)
	require.False(t, untouched(), "another directory has the same time")
	require.NoError(t, unix.Unmount(dir+"/links", unix.MNT_DETACH))

	require.NoError(t, os.Chtimes(dir, time.Time{}, time.Now().Add(time.Hour)))
	require.False(t, must(restore())(t))
	require.False(t, untouched(), "the next change could get the same time")

	settle()
	require.NoError(t, os.Remove(dir+"/1-active/manifest"))
	age(t, dir)
	require.True(t, untouched(), "the check doesn't grow with the number of pins")
}

func TestBothDamageAfterARestIsRepaired(t *testing.T) {
	t.Parallel()
	const interval = 5 * time.Millisecond
	r, ns := newRig(t, extension.Options{Interval: interval}), newNamespace(t)
	a, point := filtered(ns.Path())
	require.NoError(t, r.Attach(t.Context(), a))
	conn := must(nl.OpenIn(ns))(t)
	defer conn.Close()

	dir := r.options.Root + "/attachments/a"
	removeFilter := func() error {
		lo := must(conn.LinkByIndex(point.Interface))(t)
		return conn.DelFilter(lo, must(conn.Filters(lo, netlink.HANDLE_MIN_INGRESS))(t)[0])
	}
	for name, damage := range map[string]func() error{
		"pin":    func() error { return os.Remove(dir + "/1-active/programs/" + entry) },
		"filter": removeFilter,
	} {
		must(r.Inspect(t.Context(), "a"))(t) // it waits for the end of the last change
		files, repairs := age(t, dir), r.Status().Repairs
		time.Sleep(12 * interval) // for a full check, after which the quick one applies

		require.NoError(t, damage(), name)
		r.eventually(func() bool { return r.Status().Repairs > repairs })
		require.Len(t, must(attach.Programs(point))(t), 1, name)
		must(r.Inspect(t.Context(), "a"))(t)
		require.ElementsMatch(t, files, age(t, dir), name)
	}
}

// descriptors counts those of this process whose fdinfo has a line.
func descriptors(t *testing.T, line string) (n int) {
	for _, file := range must(filepath.Glob("/proc/self/fdinfo/*"))(t) {
		info, _ := os.ReadFile(file) // other tests close theirs
		if strings.Contains(string(info), "\n"+line+"\n") {
			n++
		}
	}
	return n
}

func TestHostHasOneDescriptorForEachObject(t *testing.T) {
	t.Parallel()
	r, a := newRig(t, extension.Options{}), withShared("a")
	check := func() {
		c := r.collection("a")
		lines := []string{fmt.Sprint("prog_id:\t", bpf.ProgramID(c.Programs[entry]))}
		for _, m := range c.Maps {
			lines = append(lines, fmt.Sprint("map_id:\t", bpf.MapID(m)))
		}
		c.Close()

		for _, line := range lines {
			require.Equal(t, 1, descriptors(t, line), line)
		}
	}

	require.NoError(t, errors.Join(r.Attach(t.Context(), a), r.Attach(t.Context(), a)))
	check()
	r.stop()
	r.start()
	check()
}

// An agent updates its status only after an event.
func TestExtensionWithoutHooksCausesAnEvent(t *testing.T) {
	t.Parallel()
	var changes atomic.Int32
	r := newRig(t, extension.Options{OnEvent: func(e extension.Event) {
		if e.Reason == extension.Changed {
			changes.Add(1)
		}
	}})
	require.NoError(t, r.attach("a"))
	before, generation := changes.Load(), r.status("a").Generation

	elsewhere := []extension.Hook{{Entrypoint: "cil_xdp_entry", Kind: datapath.Pre}}
	r.add("meter", extension.Eventually, &script{Hooks: elsewhere})
	r.await("a", "ready, meter unused")
	r.eventually(func() bool { return changes.Load() > before })
	require.Equal(t, generation, r.status("a").Generation)
}
