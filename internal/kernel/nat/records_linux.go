package nat

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/kernel/nft"
)

const recordVersion = 1

// A record is a copy of the elements of one attachment, which outlasts "nft flush ruleset".
// Its file is named after table and attachment.
type record struct {
	Version  int             `json:"version"`
	Link     Link            `json:"link"`
	Elements []recordElement `json:"elements"`
}

type recordElement struct {
	Set  string `json:"set"`
	Key  []byte `json:"key"`
	End  []byte `json:"end"`
	Data []byte `json:"data,omitempty"`
}

// KeepRecords makes the handle remove the records of deleted attachments from a directory, and [table.Record] write
// them there. The default, "", keeps none.
func (t *table) KeepRecords(dir string) { t.recordDir = dir }

func (t *table) recordPath(comment string) string {
	return filepath.Join(t.recordDir, t.Conn.Name+"@"+comment)
}

// Record stores the elements that this handle has added for an attachment.
func (t *table) Record(o Owner, link Link) error {
	if t.recordDir == "" || len(t.added) == 0 {
		return nil
	}
	return t.writeRecord(o.comment(), link, t.added)
}

// writeRecord atomically creates or replaces the record of the attachment that comment identifies.
func (t *table) writeRecord(comment string, link Link, elements []element) error {
	r := record{Version: recordVersion, Link: link}
	for _, e := range elements {
		r.Elements = append(r.Elements, recordElement{e.set.Name, e.Key, e.End, e.Data})
	}
	content, _ := json.Marshal(r) // has only numbers, strings and bytes

	err := disk.MakeDir(t.recordDir, 0o700)
	if err == nil {
		err = disk.Replace(t.recordPath(comment), ".new-*", content, 0o600)
	}
	if err != nil {
		return fmt.Errorf("record the elements of nftables table %s: %w", t.Conn.Name, err)
	}
	return nil
}

// readRecord returns the content of a record. ok is false if the file is unreadable, or does not fit the table.
func (t *table) readRecord(comment string) (link Link, elements []element, ok bool) {
	var r record
	content, err := os.ReadFile(t.recordPath(comment))
	if err != nil || json.Unmarshal(content, &r) != nil || r.Version != recordVersion {
		return Link{}, nil, false
	}

	for _, e := range r.Elements {
		at := slices.IndexFunc(t.sets, func(s *set) bool { return s.Name == e.Set && s.fits(e) })
		if at < 0 {
			return Link{}, nil, false
		}
		elements = append(elements,
			element{set: t.sets[at], Element: nft.Element{Key: e.Key, End: e.End, Data: e.Data, Comment: comment}})
	}
	return r.Link, elements, true
}

func (s *set) fits(e recordElement) bool {
	key, data := s.Type.Sizes()
	return len(e.Key) == key && len(e.End) == key && len(e.Data) == data
}

// recorded returns the comments of the attachments with a record.
func (t *table) recorded() (comments []string, err error) {
	if t.recordDir == "" {
		return nil, nil
	}

	entries, err := os.ReadDir(t.recordDir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}

	for _, e := range entries {
		if comment, ok := strings.CutPrefix(e.Name(), t.Conn.Name+"@"); ok {
			comments = append(comments, comment)
		}
	}
	return comments, err
}

// dropRecord deletes a record. Call it before removing the elements, or a repair would bring them back.
func (t *table) dropRecord(comment string) error {
	if t.recordDir == "" {
		return nil
	}
	if err := os.Remove(t.recordPath(comment)); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

func (t *table) dropRecords(unwanted ownerFilter) error {
	comments, err := t.recorded()
	for _, comment := range comments {
		if unwanted(comment) {
			err = errors.Join(err, t.dropRecord(comment))
		}
	}
	return err
}
