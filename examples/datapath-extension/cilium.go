package main

// Cilium sends no reports, so this file finds out what cnikit's agent would tell us: which pod is behind a link, which
// pods are gone, and whether this version is ready. There, the process runs in the node's network namespace.

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"strings"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/datapath/extension"
)

// notePod remembers a pod's name until syncPods, because the maps don't exist before the first load.
func (f *filter) notePod(c extension.Context) {
	link, err := net.InterfaceByName(c.Interface)
	if err != nil || c.PodName == "" {
		return // the pod is already gone, or this is Cilium's health endpoint
	}

	var name portsName
	copy(name.Text[:], c.PodNamespace+"/"+c.PodName)

	f.mu.Lock()
	defer f.mu.Unlock()
	if f.newPods == nil {
		f.newPods = map[uint32]portsName{}
	}
	f.newPods[uint32(link.Index)] = name
}

// storedName returns "" for a link that Cilium has not named.
func (f *filter) storedName(link uint32) string {
	var name portsName
	_ = f.objects.Names.Lookup(link, &name)
	return strings.TrimRight(string(name.Text[:]), "\x00")
}

// syncPods forgets the pods whose links are gone, and stores the names of new ones.
func (f *filter) syncPods() {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.objects == nil {
		return
	}

	named, err := keys[uint32](f.objects.Names)
	if len(named)+len(f.newPods) > 0 { // otherwise we may not see the node's links
		err = errors.Join(err, deleteGoneLinks(f.objects.Pods), deleteGoneLinks(f.objects.Names))
	}

	for link, name := range f.newPods {
		err = errors.Join(err, f.objects.Names.Put(link, name))
	}
	clear(f.newPods)

	if err != nil {
		slog.Warn("cannot update the list of pods", "error", err)
	}
}

// deleteGoneLinks takes a map whose keys are ifindexes.
func deleteGoneLinks(m *ebpf.Map) error {
	node, err := netif.Current()
	if err != nil {
		return err
	}
	defer node.Close()

	links, err := keys[uint32](m)
	for _, link := range links {
		if _, lookup := node.LinkByIndex(int(link)); errors.Is(lookup, netif.ErrNotFound) {
			_ = m.Delete(link) // during a rollout, the other process may be faster
		}
	}
	return err
}

// writeStatus stores why the hooks were refused, or nothing. A probe over HTTP would need a port of the node, which two
// versions cannot share during a rollout.
func (f *filter) writeStatus(refusal error) error {
	if f.statusFile == "" {
		return nil
	}

	text := ""
	if refusal != nil {
		text = refusal.Error()
	}
	if err := os.WriteFile(f.statusFile+".next", []byte(text), 0o600); err != nil {
		return fmt.Errorf("-status-file: %w", err)
	}
	return os.Rename(f.statusFile+".next", f.statusFile)
}

// checkStatus is the readiness probe. It passes before Cilium's first call, which may come only with the next pod.
func checkStatus(file string) error {
	refusal, err := os.ReadFile(file)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return fmt.Errorf("the extension has not started, or has another -status-file: %w", err)
	case len(refusal) > 0:
		return errors.New(string(refusal))
	}
	return err
}
