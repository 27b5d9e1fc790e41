package install

import (
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
)

// recordMark ends the name of every record, which begins with a dot and the owner.
const recordMark = ".cnikit-installed"

// recordVersion changes only if an earlier release would misread the record; new keys do not change it.
const recordVersion = 1

// A record lists the programs that an owner installed into a directory. It is stored in the directory and is written
// before the program appears, so it has every program that this package installed:
//
//	absent         nothing, or {installing: B} from an interrupted installation
//	A in place     {installed: A}
//	B coming       {installed: A, installing: B}, with A or B in place, wherever the installation is interrupted
//	B in place     {installed: B}
//	being removed  {installing: B}, with B in place or gone
//
// A file that differs from its entry is repaired if the entry has "installed". Otherwise the file is foreign, even
// after an interrupted installation, because another installer may have used the name in the meantime.
type record struct {
	Version int              `json:"version"` // absent: 1
	Owner   string           `json:"owner"`
	Files   map[string]entry `json:"files"`

	damage error // why the file could not be used; the record is empty then
}

// An entry is the state of one name.
type entry struct {
	Installed  *stamp `json:"installed,omitempty"`
	Installing *stamp `json:"installing,omitempty"`
}

// A stamp identifies a program. The version is for users.
type stamp struct {
	SHA256  string `json:"sha256"`
	Version string `json:"version,omitempty"`
}

func stampOf(p program) *stamp { return &stamp{SHA256: p.digest, Version: p.version} }

// readRecord returns the record at path; an empty record if the file is missing, incomplete or has another owner.
func readRecord(path, owner string) (record, error) {
	empty := record{Version: recordVersion, Owner: owner, Files: map[string]entry{}}
	text, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return empty, nil
	}
	if err != nil {
		return empty, fmt.Errorf("read record: %w", err)
	}

	r := record{Version: recordVersion}
	err = json.Unmarshal(text, &r)
	if r.Version != recordVersion {
		return empty, fmt.Errorf("read record %s: version %d is not supported, only %d; use the release that wrote it, "+
			"or remove it and allow the installer to replace the programs",
			path, r.Version, recordVersion)
	}

	if err == nil && r.Owner != owner {
		err = fmt.Errorf("belongs to %q", r.Owner)
	}
	if err == nil {
		err = r.validate()
	}
	if err != nil {
		empty.damage = fmt.Errorf("record %s: %w", path, err)
		return empty, nil
	}
	return r, nil
}

func (r record) validate() error {
	if r.Files == nil {
		return errors.New("has no files")
	}

	for name, e := range r.Files {
		if !isPlain(name) {
			return fmt.Errorf("%q is not a plain file name", name)
		}
		for _, s := range []*stamp{e.Installed, e.Installing} {
			if s == nil {
				continue
			}
			if sum, err := hex.DecodeString(s.SHA256); err != nil || len(sum) != 32 {
				return fmt.Errorf("%q is not a SHA-256", s.SHA256)
			}
		}
	}
	return nil
}

func (r record) write(path string) error {
	text, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return fmt.Errorf("write record: %w", err)
	}
	return WriteFile(path, File{Content: append(text, '\n')})
}

// ownershipOf classifies an observed program by its entry in the record.
func (r record) ownershipOf(name string, p program) ownership {
	e := r.Files[name]
	switch {
	case p.digest == "":
		return foreign
	case e.Installing.is(p):
		return interrupted
	case e.Installed != nil:
		return ours
	}
	return foreign
}

func (r record) hasProgram(name string, p program) bool {
	e := r.Files[name]
	return e.Installing.is(p) || e.Installed.is(p)
}

// begin records that a program is about to be installed, with the program that it replaces, if any.
func (r record) begin(name string, old *program, coming program) {
	e := r.Files[name]
	switch {
	case old == nil || old.ownership == foreign:
		e.Installed = nil
	case old.ownership == interrupted:
		e.Installed = e.Installing
	}
	e.Installing = stampOf(coming)
	r.Files[name] = e
}

// finish records that the program is installed.
func (r record) finish(name string) { r.Files[name] = entry{Installed: r.Files[name].Installing} }

// retire records that a program is about to be removed.
func (r record) retire(name string, p program) { r.Files[name] = entry{Installing: stampOf(p)} }

func (s *stamp) is(p program) bool { return s != nil && s.SHA256 == p.digest }
