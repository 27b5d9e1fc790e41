package extension

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
	"github.com/cnikit/cnikit/datapath/internal/bpf"
	"github.com/cnikit/cnikit/datapath/internal/naming"
)

// An extension with slots creates its maps itself, and needs a directory in bpffs to pass them to its next process.
// Without Server.PinDir, it uses the one that the host offers, which lasts as long as the registration. If the host
// offers none, as Cilium, it creates one at the top of the host's bpffs.

// makeMapDir creates the directory that the host offers to an extension.
func (h *Host) makeMapDir(name string, uid int) (string, error) {
	if err := makeDir(h.path(mapsDir), 0o711); err != nil {
		return "", err
	}

	dir := h.path(mapsDir, naming.File(name))
	if err := makeDir(dir, 0o700); err != nil {
		return "", err
	}
	return dir, os.Lchown(dir, uid, -1)
}

// updateMapDirs removes the directories of unregistered extensions. It also restores those that were lost, so that
// running extensions can pin their maps again.
func (h *Host) updateMapDirs(clients []*client, registered func(owner string) bool) error {
	files, err := os.ReadDir(h.path(mapsDir))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	var present []string
	var errs []error
	for _, file := range files {
		name, _ := naming.FromFile(file.Name()) // a malformed name is not registered
		present = append(present, name)
		if !registered(name) {
			errs = append(errs, os.RemoveAll(h.path(mapsDir, file.Name())))
		}
	}

	for _, c := range clients {
		if s, _ := c.currentSession(); s != nil && h.features.Freplace && !slices.Contains(present, c.Name) {
			_, err := h.makeMapDir(c.Name, s.uid)
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// needsMapDir reports whether the server has maps, and learns only from an Instrument call where to keep them.
func (s *service) needsMapDir() bool { return s.server.PinDir == "" && len(s.object.state) > 0 }

// chooseMapDir sets the directory for the maps, unless Server.PinDir names it.
func (s *service) chooseMapDir(w *wire.InstrumentRequest) error {
	if !s.needsMapDir() {
		return nil
	}

	dir, err := s.ownMapDir(w.Pins)
	_, unused := os.Lstat(filepath.Join(dir, pinRecordFile))
	offered := w.MapDir != "" && (err != nil || unused != nil) // the maps stay where they are if the host is upgraded
	if offered {
		dir, err = w.MapDir, nil
	} else if err == nil {
		err = makePrivateDir(dir)
	}
	if err != nil {
		return fmt.Errorf("keep the maps for the next process: %w: set Server.PinDir to a writable directory in bpffs", err)
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.own != nil && dir != s.pinDir {
		s.own.stored = false
	}
	s.pinDir, s.hostOwnsPinDir = dir, offered
	return nil
}

// ownMapDir returns a path at the top of the bpffs with the pins of an Instrument call. Those are in HOST/CALL/pins,
// and with Cilium, HOST ends in the extension's name.
func (s *service) ownMapDir(pins string) (string, error) {
	top, err := topOfBPFFS(pins)
	if err != nil {
		return "", err
	}

	host := filepath.Dir(filepath.Dir(pins))
	return filepath.Join(top, "cnikit-extension-"+digest(s.server.Socket, host)), nil
}

// makePrivateDir creates a directory, or accepts one that belongs to this user alone. Anyone may write to the top of a
// bpffs.
func makePrivateDir(path string) error {
	if err := os.Mkdir(path, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	return bpf.CheckPrivate(path)
}
