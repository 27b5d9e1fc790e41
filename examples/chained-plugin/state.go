package main

import (
	"context"
	"errors"
	"io/fs"
	"path/filepath"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/state"
)

// defaultDir is emptied by a reboot, which also removes all interfaces.
const defaultDir = "/run/cnikit/chained-plugin"

// saved is what DEL needs to restore the settings.
type saved struct {
	// Index and MAC tell the interface from another of the same name, in case a new namespace reuses the path.
	Index int    `json:"index"`
	MAC   string `json:"mac"`

	Old map[string]string `json:"old"`
}

func (s saved) matches(link netif.Link) bool {
	return s.Index == link.Index && s.MAC == link.MAC.String()
}

func store(r *request) *state.Store[saved] {
	dir := r.Config.StateDir
	if !filepath.IsAbs(dir) { // DEL and GC also get a configuration that Validate refuses
		dir = defaultDir
	}

	return state.Of(r, state.Options[saved]{
		Dir: dir, Release: func(_ context.Context, _ cni.Attachment, s saved) error { return restore(r, s) },
	})
}

func del(ctx context.Context, r *request) error  { return store(r).Delete(ctx) }
func gc(ctx context.Context, r *request) error   { return store(r).Sweep(ctx) }
func status(_ context.Context, r *request) error { return store(r).Status() }

// saveSettings saves the current values of the settings. A repeated ADD keeps the saved values, because the interface
// may already have the new ones.
func saveSettings(ctx context.Context, pod *netif.Namespace, r *request) error {
	link, err := pod.Link(r.IfName)
	if err != nil {
		return err
	}

	s, err := store(r).Load()
	if err != nil || !s.matches(link) || s.Old == nil {
		if err := del(ctx, r); err != nil { // drop the state of an earlier interface
			return err
		}
		s = saved{Index: link.Index, MAC: link.MAC.String(), Old: map[string]string{}}
	}

	for setting := range r.Config.Settings {
		if _, known := s.Old[setting]; known {
			continue
		}
		if s.Old[setting], err = pod.Named(r.IfName).Setting(setting); err != nil {
			return &cni.FieldError{Key: "settings", Value: setting, Reason: "cannot be read: " + err.Error()}
		}
	}

	return store(r).Save(s)
}

// restore writes the old values back if the interface is still the same.
func restore(r *request, s saved) error {
	if r.Command == cni.CommandGC || r.NetNS.Gone {
		return nil
	}

	pod, err := netif.Open(r.NetNS.Path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer pod.Close()

	link, err := pod.Link(r.IfName)
	switch {
	case errors.Is(err, netif.ErrNotFound):
		return nil
	case err != nil:
		return err
	case !s.matches(link):
		return nil // another interface has taken the name
	}

	var errs []error
	for setting, value := range s.Old {
		if _, err := pod.Named(r.IfName).SetSetting(setting, value); !errors.Is(err, netif.ErrNotFound) {
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}
