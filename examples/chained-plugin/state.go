package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/cni/netif"
)

// defaultDir is emptied by a reboot, which also removes all interfaces.
const defaultDir = "/run/cnikit/chained-plugin"

// state is the data for a DEL. It cannot be in prevResult, because libcni drops unknown keys of
// results.
//
//   - ADD writes the file before it changes the first setting, so that DEL can also
//     revert a killed ADD. A repeated ADD keeps the values in the file, because the
//     interface may already have the new values.
//   - A DEL without a namespace removes the file; there is nothing to restore.
//   - A DEL that cannot restore the values keeps the file and fails, so that the runtime
//     repeats it.
//   - GC removes the files of this network whose attachments are not valid.
//   - A file of an unknown version is an error and stays, unless the namespace is gone.
type state struct {
	Version int               `json:"version"` // absent: 1
	Index   int               `json:"index"`   // of the interface; index and MAC distinguish it from another interface
	MAC     string            `json:"mac"`     // of the same name, if another namespace has taken over the path
	Old     map[string]string `json:"old"`
}

// stateVersion changes only if an earlier release would misread the file.
const stateVersion = 1

func (s state) is(link netif.Link) bool { return s.Index == link.Index && s.MAC == link.MAC.String() }

// remember returns the current values of the settings.
func remember(pod *netif.Namespace, r *request) error {
	link, err := pod.Link(r.IfName)
	if err != nil {
		return err
	}
	file := stateFile(r)
	s, err := file.load()
	if errors.Is(err, errVersion) {
		return err
	}
	if err != nil || !s.is(link) {
		s = state{Version: stateVersion, Index: link.Index, MAC: link.MAC.String(), Old: map[string]string{}}
	}
	for setting := range r.Config.Settings {
		if _, known := s.Old[setting]; known {
			continue
		}
		if s.Old[setting], err = pod.Setting(r.IfName, setting); err != nil {
			return &cni.FieldError{Key: "settings", Value: setting, Reason: "cannot be read: " + err.Error()}
		}
	}
	return file.save(s)
}

// file returns the path of one attachment's state. Names of networks and containers have no '@', so
// the parts are unambiguous.
type file string

func stateFile(r *request) file {
	return file(filepath.Join(stateDir(r), fileName(r.Network, r.ContainerID, r.IfName)))
}

func fileName(network, containerID, ifName string) string {
	return strings.Join([]string{network, containerID, ifName}, "@")
}

func stateDir(r *request) string {
	if filepath.IsAbs(r.Config.StateDir) {
		return r.Config.StateDir
	}
	return defaultDir
}

var (
	errDamaged = errors.New("file is damaged")
	errVersion = errors.New("is not known; use the release that wrote the file, or remove the file")
)

// load reads the file. If the name is too long for a file, the file does not exist.
func (f file) load() (s state, err error) {
	data, err := os.ReadFile(string(f))
	if errors.Is(err, syscall.ENAMETOOLONG) {
		return s, os.ErrNotExist
	}
	if err != nil {
		return s, err
	}
	s.Version = stateVersion
	if err = json.Unmarshal(data, &s); s.Version != stateVersion {
		return state{}, fmt.Errorf("%s: version %d %w", f, s.Version, errVersion)
	}
	if err != nil || s.Old == nil {
		return state{}, fmt.Errorf("%s: %w", f, errDamaged)
	}
	return s, nil
}

// save writes the file atomically: a crash leaves the old or the new content.
func (f file) save(s state) error {
	data, err := json.Marshal(s)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(string(f)), 0o700); err != nil {
		return err
	}
	return install.WriteFile(string(f), install.File{Content: data, Mode: 0o600})
}

func (f file) remove() error {
	if err := os.Remove(string(f)); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return nil
}

// gc removes the files of stale attachments. Their interfaces do not exist any more, and no ADD or
// DEL runs at the same time (specification, section 2, GC), so gc also removes the temporary files
// of a killed ADD.
func gc(_ context.Context, r *request) error {
	entries, err := os.ReadDir(stateDir(r))
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	keep := map[string]bool{}
	for _, a := range r.Valid {
		keep[fileName(r.Network, a.ContainerID, a.IfName)] = true
	}
	errs := []error{err}
	for _, entry := range entries {
		name := entry.Name()
		if strings.HasPrefix(strings.TrimPrefix(name, "."), r.Network+"@") && !keep[name] {
			errs = append(errs, file(filepath.Join(stateDir(r), name)).remove())
		}
	}
	return errors.Join(errs...)
}

// status tries the first step of an ADD.
func status(_ context.Context, r *request) error {
	dir := stateDir(r)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return cni.Errorf(cni.CodeNotAvailable, "the old settings cannot be kept: %w", err)
	}
	probe, err := os.CreateTemp(dir, "."+r.Network+"@status-*")
	if err != nil {
		return cni.Errorf(cni.CodeNotAvailable, "the old settings cannot be kept: %w", err)
	}
	return errors.Join(probe.Close(), os.Remove(probe.Name()))
}
