package extension

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath/internal/bpf"
	"github.com/cnikit/cnikit/datapath/internal/mapstate"
	"github.com/cnikit/cnikit/datapath/internal/naming"
	"github.com/cnikit/cnikit/internal/wait"
)

// pinRecord describes the pins in service.pinDir. It is replaced atomically.
type pinRecord struct {
	Code, Token string               // see service.code and ownMaps.token
	Maps        map[string]pinnedMap // by name in the object
}

type pinnedMap struct {
	File string
	mapstate.Definition
}

const (
	pinPrefix     = "cnikit-map-"
	pinRecordFile = "cnikit-record"
)

// resume configures the pinned maps if this code is already running with them. Cilium does not call a restarted
// process until its next load.
func (s *service) resume(ctx context.Context) (err error) {
	defer recoverPanic(&err)
	if s.pinDir == "" {
		return nil
	}

	var record pinRecord
	err = readRecord(filepath.Join(s.pinDir, pinRecordFile), &record)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil || record.Code != s.code {
		return err
	}

	return s.withOwnMaps(func(own *ownMaps) error {
		if !own.loaded { // some pins are missing
			return nil
		}
		return s.configure(ctx, own.maps)
	})
}

// readPins opens the maps of the previous process.
func (s *service) readPins() (record pinRecord, old map[string]mapstate.Old, err error) {
	old = map[string]mapstate.Old{}
	if s.pinDir == "" {
		return record, old, nil
	}
	if err := os.MkdirAll(s.pinDir, 0o700); err != nil {
		return record, old, err
	}

	if err := readRecord(filepath.Join(s.pinDir, pinRecordFile), &record); err != nil &&
		!errors.Is(err, fs.ErrNotExist) {
		return record, old, err
	}
	recorded := map[string]string{}
	for name, pinned := range record.Maps {
		recorded[pinned.File] = name
	}

	files, err := os.ReadDir(s.pinDir)
	for _, file := range files {
		if !strings.HasPrefix(file.Name(), pinPrefix) {
			continue
		}
		m, err := bpf.OpenMap(filepath.Join(s.pinDir, file.Name()))
		if err != nil {
			return record, old, err
		}

		o, name := mapstate.Old{Map: m}, recorded[file.Name()]
		if name != "" {
			o.Definition = record.Maps[name].Definition
		} else {
			name, o.Definition = s.nameOfPin(file.Name(), m), mapstate.Observe(m)
			if old[name].Map != nil {
				_ = m.Close() // left by a process that exited before it replaced the record
				continue
			}
		}

		_ = old[name].Map.Close()
		old[name] = o
	}
	return record, old, err
}

// nameOfPin identifies a map that an earlier version of this package has pinned without a record: by the digest of its
// definition, or else by the part of its name that the kernel keeps.
func (s *service) nameOfPin(file string, m *ebpf.Map) string {
	info, _ := m.Info()
	found := file
	for _, name := range sortedKeys(s.object.state) {
		own := pinPrefix + s.object.state[name]
		if own == file {
			return name
		}
		if _, err := os.Lstat(filepath.Join(s.pinDir, own)); err != nil && info != nil &&
			info.Name == naming.Kernel(name) {
			found = name
		}
	}
	return found
}

func (s *service) storeOwnMaps(own *ownMaps) error {
	if s.pinDir == "" || own.stored {
		return nil
	}
	return s.writePinDir(own)
}

// writePinDir pins the maps, replaces the record, and then removes the other pins. The hooks of an earlier version
// hold their maps as long as they run.
func (s *service) writePinDir(own *ownMaps) error {
	dir := s.pinDir
	record := pinRecord{Code: s.code, Token: own.token, Maps: map[string]pinnedMap{}}
	used := map[string]bool{}

	ids, err := mapIDs(own.maps)
	for name, id := range ids {
		file := pinPrefix + s.object.state[name]
		if present := bpf.PinnedMapID(filepath.Join(dir, file)); present != 0 && present != id {
			file = fmt.Sprint(file, "-", id)
		}
		if failed := bpf.Pin(own.maps[name], filepath.Join(dir, file)); !errors.Is(failed, fs.ErrExist) {
			err = errors.Join(err, failed)
		}
		record.Maps[name] = pinnedMap{File: file, Definition: s.object.definitions[name]}
		used[file] = true
	}

	next := filepath.Join(dir, pinRecordFile+"-next")
	if err == nil {
		_ = os.Remove(next)
		if err = writeRecord(next, record); err == nil {
			err = os.Rename(next, filepath.Join(dir, pinRecordFile))
		}
	}
	if err != nil {
		return fmt.Errorf("pin the maps: %w", err)
	}
	own.stored = true

	files, _ := os.ReadDir(dir)
	for _, file := range files {
		if strings.HasPrefix(file.Name(), pinPrefix) && !used[file.Name()] {
			_ = os.Remove(filepath.Join(dir, file.Name()))
		}
	}
	return nil
}

// watchPinDir pins the maps again after their pins were removed, or covered by another bpffs.
func (s *service) watchPinDir(ctx context.Context) {
	for failed := false; len(s.object.state) > 0 && wait.Sleep(ctx, 4*pollInterval); {
		err := s.restorePinDir()
		if err != nil && !failed {
			s.log.Warn("the next process will start with new maps", "error", err)
		}
		failed = err != nil
	}
}

// restorePinDir writes s.pinDir again if its record has disappeared.
func (s *service) restorePinDir() error {
	s.mu.Lock()
	defer s.mu.Unlock()

	own := s.own
	if own == nil || !own.stored || len(own.maps) == 0 {
		return nil
	}
	if _, err := os.Lstat(filepath.Join(s.pinDir, pinRecordFile)); !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	var err error
	switch {
	case s.hostOwnsPinDir:
		if _, err = os.Lstat(s.pinDir); errors.Is(err, fs.ErrNotExist) {
			return nil // the host restores it, unless the extension has been unregistered
		}
	case s.needsMapDir():
		err = makePrivateDir(s.pinDir)
	default:
		err = os.MkdirAll(s.pinDir, 0o700)
	}
	if err != nil {
		return err
	}
	return s.writePinDir(own)
}
