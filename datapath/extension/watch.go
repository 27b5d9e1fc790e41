package extension

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math"
	"os"
	"reflect"
	"slices"
	"time"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/internal/naming"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// watchIntervals is the time between two checks of an attachment's pins and points, in units of Options.Interval.
const watchIntervals = 4

// watch is the state that an attachment needs to repair its pins and hook points.
type watch struct {
	pins     *heldPins
	dir      fs.FileInfo // the directory that the host has locked
	damaged  bool        // pins were removed during a change, so the held ones are those from before it
	reload   bool        // the generation is not the result of the last load
	points   []watchedPoint
	unpinned error // why the pins cannot be restored
	detached error // why hook points cannot be repaired
	checked  time.Time
}

// watchedPoint is a point of the active generation.
type watchedPoint struct {
	attach.Point
	program string
	device  string // the name of its interface
}

func (a *attachment) path() string { return a.host.path(attachmentsDir, naming.File(a.name)) }

func (a *attachment) lost() error { return errors.Join(a.unpinned, a.detached) }

// isAt reports whether path still leads to dir. It is false if dir is nil.
func isAt(dir fs.FileInfo, path string) bool {
	now, _ := os.Stat(path)
	return os.SameFile(dir, now)
}

// check repairs the pins and the points if it is time.
func (a *attachment) check(ctx context.Context) {
	if a.kernel == nil || time.Since(a.checked) < watchIntervals*a.host.opts.Interval {
		return
	}

	a.checked = time.Now()
	if a.pinsUntouched() || a.restorePins(ctx) == nil {
		a.repairPoints()
	}
	if fmt.Sprint(a.lost()) != fmt.Sprint(a.status.Lost) && ctx.Err() == nil {
		a.publishStatus(a.err)
	}
}

// pinsUntouched reports whether restorePins would have nothing to do. The host has just checked its root.
func (a *attachment) pinsUntouched() bool {
	return a.unpinned == nil && !a.damaged && a.host.rootWorks() && a.pins.untouched()
}

// holdPins refreshes the held pins. Call it after each change to the directory.
func (a *attachment) holdPins() {
	pins, err := holdPins(a.path(), math.MaxInt)

	// An unmount may have uncovered a directory that is complete, but has older generations.
	if err == nil && (!isAt(a.dir, a.path()) || !a.pinsComplete(pins)) {
		pins.close()
		pins, err = nil, fs.ErrNotExist
	}

	a.damaged = errors.Is(err, fs.ErrNotExist)
	if !a.damaged { // after another error, old pins must not return
		a.pins.close()
		a.pins = pins
	}
	if err == nil {
		a.closeCollection()
	}
}

// pinsComplete reports whether the pins cover the active generation with its points and slots. Only Detach leaves an
// attachment without a generation.
func (a *attachment) pinsComplete(pins *heldPins) bool {
	g := a.active()
	if pins.count("links") == 0 {
		return false
	} else if g == nil {
		return a.pins.count("*-active") == 0
	}

	s, _ := a.kernel.Status() // fails if a map's pin is missing, which the count below detects
	points := slices.DeleteFunc(s.Points, func(p attach.PointStatus) bool {
		return p.Generation != 0 && p.Generation != g.Number
	})
	emptied := func(h attach.HookStatus) bool { return h.Empty && g.Collection.Programs[h.Entrypoint] != nil }
	before, links := a.pins.names("links/*"), pins.names("links/*")
	unlinked := func(point string) bool { return slices.Contains(before, point) && !slices.Contains(links, point) }

	return pins.count("*-active/manifest") == 1 &&
		pins.count("*-active/programs/*") == len(g.Collection.Programs) &&
		pins.count("*-active/maps/*") == len(g.Collection.Maps) &&
		!slices.ContainsFunc(s.Hooks, emptied) &&
		pins.count("*-active/points") == 1 &&
		pins.count("*-active/points/*") >= len(points) &&
		!slices.ContainsFunc(pins.names("*-active/points/*"), unlinked)
}

// restorePins recreates missing pins. Call it before each change to the directory.
func (a *attachment) restorePins(ctx context.Context) error {
	restored, err := false, a.host.restoreRoot(ctx, skipCacheCheck)
	if err == nil {
		restored, err = a.restoreDir(ctx)
	}

	a.unpinned = err
	if restored && err == nil {
		a.host.repaired(a.name, errPinsGone)
	}
	return err
}

// restoreDir recreates missing pins from the held descriptors. If the directory itself was removed, covered or damaged
// during a change, restoreDir rebuilds it, reopens the attachment and repairs the hook points.
func (a *attachment) restoreDir(ctx context.Context) (restored bool, err error) {
	if isAt(a.dir, a.path()) && !a.damaged {
		if a.pins == nil { // they could not be read
			a.holdPins()
		}
		return a.pins.restore()
	}

	parent, err := a.rebuildDir()
	if err != nil {
		return false, err
	}

	a.reload = a.reload || a.damaged
	a.dir = nil
	_ = a.kernel.Close() // its lock is on the old directory
	if err := a.openKernel(ctx); err != nil {
		return false, err
	}

	if !isAt(parent, a.host.path(attachmentsDir)) {
		a.damaged = true
	} else if a.pins.count("*-*") > a.pins.count("*-active") { // Open has removed the other generations
		a.holdPins()
	} else {
		again, err := a.pins.restore()
		a.damaged = again || err != nil
	}
	if a.damaged {
		return false, errPinsGoneAgain
	}

	a.repairPoints() // must precede a reload, which fails if it finds a program that is not from these pins
	return true, nil
}

var errPinsGoneAgain = errors.New("the pins were removed or hidden again while they were being restored")

// rebuildDir replaces the directory with the held pins, and returns its parent. It fails if a mount or unmount has
// spread the pins over two file systems, because opening that mixture could activate an older generation.
func (a *attachment) rebuildDir() (parent fs.FileInfo, err error) {
	parentPath := a.host.path(attachmentsDir)
	if err := makeDir(parentPath, 0o700); err != nil {
		return nil, err
	}
	if parent, err = os.Stat(parentPath); err != nil {
		return nil, err
	}

	// A directory from before a second bpffs was mounted has older generations.
	if err := os.RemoveAll(a.path()); err != nil {
		return nil, err
	}
	if _, err := a.pins.restore(); err != nil {
		return nil, err
	}

	if !isAt(parent, parentPath) {
		return nil, errPinsGoneAgain
	}
	return parent, nil
}

// watchPoints records the hook points of an activation. nil means that they are unchanged.
func (a *attachment) watchPoints(points attach.Points) {
	if points == nil && a.points != nil {
		return
	}
	if points == nil {
		points = attach.Points{}
		s, _ := a.kernel.Status()
		for _, p := range s.Points {
			points[p.Point] = p.Program
		}
	}

	a.points, a.detached = []watchedPoint{}, nil
	for point, program := range points {
		w := watchedPoint{Point: point, program: program}
		if index, path := interfaceOf(point); index != 0 {
			// Without the interface name, the point is watched but cannot be repaired.
			if link, err := findLink(path, (*nl.Conn).LinkByIndex, index); err == nil {
				w.device = link.Attrs().Name
			}
		}
		a.points = append(a.points, w)
	}
	slices.SortFunc(a.points, func(x, y watchedPoint) int { return cmp.Compare(x.String(), y.String()) })
}

// repairPoints attaches the programs that are missing at their points.
func (a *attachment) repairPoints() {
	var missing []*watchedPoint
	for i := range a.points {
		if a.active() != nil && !a.runsAt(a.points[i]) {
			missing = append(missing, &a.points[i])
		}
	}
	a.detached = nil
	if len(missing) == 0 {
		return
	}

	s, err := a.kernel.Status()
	a.detached = err
	if err != nil {
		return
	}
	defer a.holdPins()

	// Retry while there is progress, because order matters: an exit handler is removed after its entrypoint and added
	// before it, and a program may be another's anchor.
	for progress := true; progress; {
		var errs []error
		before := len(missing)
		missing = slices.DeleteFunc(missing, func(w *watchedPoint) bool {
			err := a.repair(w, s.Points)
			errs = append(errs, err)
			return err == nil
		})
		a.detached = errors.Join(errs...)
		progress = len(missing) < before
	}
}

func (a *attachment) runsAt(w watchedPoint) bool {
	id, ok := a.activeIDs().programs[w.program]
	if !ok {
		return true // a later Attach has kept the points, and the activation has checked them
	}

	present, _ := attach.Programs(w.Point)
	return slices.ContainsFunc(present, func(p attach.Program) bool { return p.ID == id })
}

// repair reattaches the program of one point. It finds the interface by name, because its ifindex may have been reused.
func (a *attachment) repair(w *watchedPoint, statuses []attach.PointStatus) error {
	fault := attach.ErrGone
	if i := slices.IndexFunc(statuses, func(s attach.PointStatus) bool { return s.Point == w.Point }); i >= 0 {
		fault = statuses[i].Err
	}

	point := w.Point
	if index, path := interfaceOf(point); index != 0 {
		link, err := findLink(path, (*nl.Conn).Link, w.device)
		if err != nil && fault == nil {
			return nil // the link works without the path of its namespace
		} else if err != nil {
			return &attach.PointError{Point: point, Err: fmt.Errorf("%w: find interface %q: %w", fault, w.device, err)}
		}
		point = withInterface(point, link.Attrs().Index)
	}
	if _, err := attach.Programs(point); err != nil {
		return err
	}

	if !errors.Is(fault, attach.ErrTaken) {
		_ = a.kernel.Remove(w.Point) // Add reports a place that is still in use
	}
	if program, wanted := a.want.Points[w.Point]; wanted {
		delete(a.want.Points, w.Point)
		a.want.Points[point] = program
	}
	was := &attach.PointError{Point: w.Point, Err: cmp.Or(fault, attach.ErrGone)}
	w.Point = point
	if err := a.kernel.Add(point, w.program); err != nil {
		return err
	}

	a.host.repaired(a.name, was)
	a.publishStatus(a.err) // the index may have changed
	return nil
}

// interfaceIndex returns the lowest ifindex of the hook points, even before a load has succeeded.
func (a *attachment) interfaceIndex() (index int) {
	var points []attach.Point
	for _, w := range a.points {
		points = append(points, w.Point)
	}
	if a.points == nil && a.want != nil {
		points = slices.Collect(maps.Keys(a.want.Points))
	}
	if len(points) == 0 && a.active() != nil {
		s, _ := a.kernel.Status()
		for _, p := range s.Points {
			points = append(points, p.Point)
		}
	}

	for _, p := range points {
		if i, _ := interfaceOf(p); i != 0 && (index == 0 || i < index) {
			index = i
		}
	}
	return index
}

// interfaceOf returns 0 for a point that is not at an interface.
func interfaceOf(p attach.Point) (index int, namespace string) {
	if v := reflect.ValueOf(p); v.Kind() == reflect.Struct && v.FieldByName("Interface").IsValid() {
		return int(v.FieldByName("Interface").Int()), v.FieldByName("NetNS").String()
	}
	return 0, ""
}

func withInterface(p attach.Point, index int) attach.Point {
	v := reflect.New(reflect.TypeOf(p)).Elem()
	v.Set(reflect.ValueOf(p))
	v.FieldByName("Interface").SetInt(int64(index))
	return v.Interface().(attach.Point)
}

// findLink looks a link up in the network namespace at a path, or in that of the process.
func findLink[K any](path string, find func(*nl.Conn, K) (netlink.Link, error), key K) (netlink.Link, error) {
	open := nl.Open
	if path != "" {
		ns, err := netns.Open(path)
		if err != nil {
			return nil, err
		}
		defer func() { _ = ns.Close() }()
		open = func() (*nl.Conn, error) { return nl.OpenIn(ns) }
	}

	conn, err := open()
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	return find(conn, key)
}
