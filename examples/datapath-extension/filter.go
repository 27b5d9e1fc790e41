package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/extension"
)

// filter is the extension.
type filter struct {
	count, drop []uint16
	dryRun      bool
	maxPods     uint
	egress      bool // hook what pods send, instead of what they receive
	statusFile  string

	mu      sync.Mutex
	objects *state               // nil until the host has accepted the code
	report  *extension.Report    // the host's latest report; nil before the first
	links   []uint32             // the ifindexes that were in the Pods map at that report
	newPods map[uint32]portsName // by ifindex; Cilium's pods that are not yet in the Names map
}

// state holds the loaded maps and variables, in the types that bpf2go generates.
type state struct {
	portsMaps
	portsVariables
}

// serve adds the eBPF code and the callbacks to a server, and runs it.
func (f *filter) serve(ctx context.Context, s extension.Server) (err error) {
	if s.Spec, err = loadPorts(); err != nil {
		return err
	}
	if err := f.adjustSpec(s.Spec); err != nil {
		return err
	}
	if err := f.writeStatus(nil); err != nil {
		return err
	}

	s.Object = _PortsBytes // the file behind Spec, for a host that links the hooks itself
	s.Prepare = f.prepare
	s.ConfigureCollection = f.configure
	s.OnReport = f.handleReport
	return extension.Serve(ctx, s)
}

// adjustSpec sets the map size and the constant, which can't change once the code is loaded.
func (f *filter) adjustSpec(spec *ebpf.CollectionSpec) error {
	if f.maxPods < 1 || f.maxPods > 1<<16 {
		return fmt.Errorf("-pods=%d: is out of range; use 1 to %d", f.maxPods, 1<<16)
	}

	var specs portsSpecs
	if err := spec.Assign(&specs); err != nil {
		return err
	}

	specs.Pods.MaxEntries = uint32(f.maxPods)
	return specs.DryRun.Set(f.dryRun)
}

func (f *filter) setDirection(direction string) error {
	if direction != "ingress" && direction != "egress" {
		return errors.New("use ingress or egress")
	}
	f.egress = direction == "egress"
	return nil
}

// prepare asks for a hook on each pod's link. cnikit and Cilium name the entrypoints differently.
func (f *filter) prepare(_ context.Context, r *extension.Request) (extension.Answer, error) {
	if r.Plain {
		f.notePod(r.Context)
	}

	entrypoints := []string{"to_pod", "cil_to_container"}
	if f.egress {
		entrypoints = []string{"from_pod", "cil_from_container"}
	}

	answer := extension.Answer{Uniform: true} // all pods get the same hooks, so the host asks only once
	for _, name := range entrypoints {
		if r.Context.Kind == extension.Pod && r.Programs[name] != nil {
			answer.Hooks = append(answer.Hooks, extension.Hook{Entrypoint: name, Kind: datapath.Pre, Program: "filter"})
		}
	}
	return answer, nil
}

// configure fills the maps before any hook of this version runs. They may still hold an earlier version's data.
func (f *filter) configure(_ context.Context, c *ebpf.Collection) error {
	objects := &state{}
	if err := c.Assign(objects); err != nil {
		return err
	}

	if err := setPorts(objects.Packets, slices.Concat(f.count, f.drop)); err != nil {
		return err
	}
	if err := setPorts(objects.Dropped, f.drop); err != nil {
		return err
	}

	f.mu.Lock()
	defer f.mu.Unlock()
	f.objects = objects
	return nil
}

// setPorts makes ports the only keys of a map. An earlier version's hooks may still be using the map, so the entries
// of ports that stay are left untouched.
func setPorts(m *ebpf.Map, ports []uint16) error {
	value := make([]byte, m.ValueSize())
	for _, port := range ports {
		if err := m.Update(port, value, ebpf.UpdateNoExist); err != nil && !errors.Is(err, ebpf.ErrKeyExist) {
			return err
		}
	}

	present, err := keys[uint16](m)
	for _, port := range present {
		if !slices.Contains(ports, port) {
			err = errors.Join(err, m.Delete(port))
		}
	}
	return err
}

// keys returns the keys of a map, sorted and without duplicates.
func keys[K cmp.Ordered](m *ebpf.Map) (all []K, err error) {
	var key K
	var value []byte
	entries := m.Iterate()
	for entries.Next(&key, &value) {
		all = append(all, key)
	}

	slices.Sort(all)
	return slices.Compact(all), entries.Err()
}

// handleReport stores the host's report, and deletes the counters of pods that are gone.
func (f *filter) handleReport(_ context.Context, r extension.Report) {
	if err := f.writeStatus(r.Err()); err != nil {
		slog.Warn("cannot update the readiness probe", "error", err)
	}

	f.mu.Lock()
	f.report = &r
	f.mu.Unlock()

	if r.Partial { // Cilium does not list its pods
		f.syncPods()
	} else {
		f.deleteUnlistedPods(r)
	}
}

func (f *filter) deleteUnlistedPods(r extension.Report) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.objects == nil {
		return
	}

	links, err := keys[uint32](f.objects.Pods)
	for _, link := range links {
		if findPlace(r.Places, link) != nil {
			continue
		}
		// A new pod's first packet may arrive before the report that lists the pod, so keep an unknown link until the
		// next report.
		if findPlace(r.Gone, link) != nil || slices.Contains(f.links, link) {
			err = errors.Join(err, f.objects.Pods.Delete(link))
		}
	}
	f.links = links

	if err != nil {
		slog.Warn("cannot remove the state of deleted pods", "error", err)
	}
}

// findPlace returns the place whose ifindex is link, or nil.
func findPlace(places []extension.Place, link uint32) *extension.Place {
	if i := slices.IndexFunc(places, func(p extension.Place) bool { return p.Index == int(link) }); i >= 0 {
		return &places[i]
	}
	return nil
}

// ready returns nil if this version runs wherever it has asked for hooks.
func (f *filter) ready() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.report == nil {
		return errors.New("the host has not reported yet")
	}
	return f.report.Err()
}

func (f *filter) serveReadiness(w http.ResponseWriter, _ *http.Request) {
	if err := f.ready(); err != nil {
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
	}
}

// counts returns a line for each pod and each port.
func (f *filter) counts() string {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.objects == nil {
		return ""
	}

	var b strings.Builder
	links, _ := keys[uint32](f.objects.Pods) // best effort; the next call reads them again
	for _, link := range links {
		if pod := (portsPod{}); f.objects.Pods.Lookup(link, &pod) == nil {
			fmt.Fprintf(&b, "%s: %d packets, %d dropped\n", f.nameOf(link), pod.Packets, pod.Dropped)
		}
	}
	if n := uint64(0); f.objects.Untracked.Get(&n) == nil && n > 0 {
		fmt.Fprintf(&b, "further pods: %d packets; raise -pods\n", n)
	}

	for _, port := range slices.Concat(f.count, f.drop) {
		if n := uint64(0); f.objects.Packets.Lookup(port, &n) == nil {
			fmt.Fprintf(&b, "port %d: %d packets\n", port, n)
		}
	}
	return b.String()
}

func (f *filter) nameOf(link uint32) string {
	report := cmp.Or(f.report, &extension.Report{})
	if p := findPlace(report.Places, link); p != nil && p.Context.PodName != "" {
		return "pod " + p.Context.PodNamespace + "/" + p.Context.PodName
	}
	if name := f.storedName(link); name != "" {
		return "pod " + name
	}
	return fmt.Sprint("link ", link)
}
