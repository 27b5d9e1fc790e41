package overlay

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/cnikit/cnikit/internal/disk"
)

// The cache file is a journal, so a changed node costs one line. Each line holds the CRC-32 of its JSON text in eight
// hex digits, a space, and a page as JSON. The first page lists all nodes, and later pages only the changed ones.
// Readers ignore unknown keys, so a new key needs no new version, which would be unreadable after a rollback.

const journalVersion = 1

// A page is one line of the journal, or the sum of all lines.
type page struct {
	Version int                     `json:"version"`
	Node    string                  `json:"node"` // the local node's name
	Time    time.Time               `json:"time"` // when the nodes were last up to date
	Tunnel  Parameters              `json:"tunnel,omitzero"`
	Bare    bool                    `json:"bare,omitempty"` // Tunnel has a port, and is known not to have a VNI
	Roll    rollout                 `json:"roll,omitzero"`
	Left    rollout                 `json:"left,omitzero"`   // the last change of Tunnel, also a rollback
	Nodes   map[string][]storedNode `json:"nodes,omitempty"` // by name; null: deleted
}

// A storedNode is the JSON form of a [Node] in the journal.
type storedNode struct {
	Name      string    `json:"-"`
	UID       string    `json:"uid"`
	Created   time.Time `json:"created,omitzero"`
	PodCIDRs  []string  `json:"podCIDRs,omitempty"`
	Addresses []string  `json:"addresses,omitempty"`
	Tunnel    string    `json:"tunnel,omitempty"`

	Data map[string]string `json:"data,omitempty"`

	Private []string `json:"private,omitempty"`
	Site    string   `json:"site,omitempty"`
	MAC     string   `json:"mac,omitempty"`
}

// encodeLine returns the journal line for this page with the given nodes.
func (p page) encodeLine(nodes map[string][]Node) ([]byte, error) {
	p.Version = journalVersion
	p.Nodes = make(map[string][]storedNode, len(nodes))
	for name, namesakes := range nodes {
		var stored []storedNode
		for _, n := range namesakes {
			n.Data, _, _ = checkData(n.Data) // it bounds the file, and JSON would change a value that is not UTF-8
			stored = append(stored, storedNode(n))
		}
		p.Nodes[name] = stored
	}

	text, err := json.Marshal(p)
	return fmt.Appendf(nil, "%08x %s\n", crc32.ChecksumIEEE(text), text), err
}

// readJournal replays the journal, and returns its last page and the resulting nodes. It ignores a damaged last line,
// which a crash has torn, unless that is the only line.
func readJournal(path string) (last page, nodes map[string][]Node, err error) {
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() { // a pipe would block
		return page{}, nil, errors.New("it is not a regular file")
	}
	data, err := os.ReadFile(path)
	if err != nil {
		return page{}, nil, err
	}

	nodes = map[string][]Node{}
	lines := bytes.Split(bytes.TrimSuffix(data, []byte("\n")), []byte("\n"))
	for i, line := range lines {
		p, err := parsePage(line)
		if err != nil && (i == 0 || i < len(lines)-1) {
			return page{}, nil, fmt.Errorf("line %d: %w", i+1, err)
		}
		if err == nil {
			p.addTo(nodes)
			last = p
			last.Nodes = nil
		}
	}
	return last, nodes, nil
}

func parsePage(line []byte) (p page, err error) {
	sum, text, _ := bytes.Cut(line, []byte(" "))
	if string(sum) != fmt.Sprintf("%08x", crc32.ChecksumIEEE(text)) {
		return p, errors.New("the checksum is wrong")
	}

	if err = json.Unmarshal(text, &p); p.Version != journalVersion {
		return p, fmt.Errorf("version %d is not known, only %d", p.Version, journalVersion)
	}
	return p, err
}

func (p page) addTo(nodes map[string][]Node) {
	for name, namesakes := range p.Nodes {
		delete(nodes, name)
		for _, n := range namesakes {
			n.Name = name
			nodes[name] = append(nodes[name], Node(n))
		}
	}
}

// startJournal replaces the file by a file with one line.
func startJournal(path string, line []byte) error {
	if err := disk.MakeDir(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() { // such as /dev/null
		return errors.New("it is not a regular file")
	}
	return errors.Join(removeStaged(path), disk.Replace(path, stagedPrefix(path)+"*", line, 0o600))
}

func appendJournal(path string, line []byte) error {
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return err
	}

	if _, err = f.Write(line); err == nil {
		err = f.Sync()
	}
	return errors.Join(err, f.Close())
}

// RemoveCache removes the file at [CacheOptions].Path, and any temporary files that a crash left behind. It returns nil
// if there is nothing to remove.
func RemoveCache(path string) error {
	if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() {
		if err := os.Remove(path); err != nil {
			return err
		}
	}
	return removeStaged(path)
}

func stagedPrefix(path string) string { return "." + filepath.Base(path) + ".tmp-" }

func removeStaged(path string) error {
	entries, err := os.ReadDir(filepath.Dir(path))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}

	for _, e := range entries {
		if strings.HasPrefix(e.Name(), stagedPrefix(path)) {
			err = errors.Join(err, os.Remove(filepath.Join(filepath.Dir(path), e.Name())))
		}
	}
	return err
}
