package chain

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

const progressDir = "deleted"

// progress lists the plugins that are done with a dead container's attachment, while another still fails its DEL. They
// get no further DEL. The addresses in the result may be another container's by then, and a firewall plugin would
// remove that container's rules.
//
// It has a file of its own, because the record may be libcni's.
type progress struct {
	file    string
	add     string   // tells the ADD from a later one of the same attachment
	earlier []string // the marks from the file
	now     []string // the marks of this DEL
}

// loadProgress returns the progress of a finished ADD, and nil for an incomplete one, whose DEL names no address.
func (x run) loadProgress(cached *record) *progress {
	if cached.Incomplete {
		return nil
	}

	p := &progress{file: x.progressFile(x.call.key), add: cached.Nonce + string(cached.Result)}
	data, err := os.ReadFile(p.file) // without it, DEL runs all plugins
	if err == nil && x.refs.namespaceIsGone(x.call.netns) {
		p.earlier = strings.Fields(string(data))
	}
	return p
}

func (r Runner) progressFile(k key) string { return filepath.Join(r.dir(progressDir), k.fileName()) }

// mark identifies the i-th plugin with its configuration, since DEL may fall back to another list.
func (p *progress) mark(l *List, i int) string {
	sum := sha256.Sum256(fmt.Appendf(nil, "%d %s %s", i, l.Plugins[i].config.Encode(), p.add))
	return hex.EncodeToString(sum[:])
}

// has reports whether the i-th plugin has succeeded in an earlier DEL.
func (p *progress) has(l *List, i int) bool {
	return p != nil && len(p.earlier) > 0 && slices.Contains(p.earlier, p.mark(l, i))
}

// note records that the i-th plugin has succeeded.
func (p *progress) note(l *List, i int) {
	if p != nil {
		p.now = append(p.now, p.mark(l, i))
	}
}

// saveProgress stores the progress of a DEL that has failed. While the namespace exists, the next DEL starts over.
func (x run) saveProgress() {
	p := x.progress
	if p == nil || len(p.now) == 0 || !x.refs.namespaceIsGone(x.call.netns) {
		return
	}

	err := makeDir(filepath.Dir(p.file))
	if err == nil {
		err = writeFile(p.file, []byte(strings.Join(slices.Concat(p.earlier, p.now), "\n")))
	}
	if err != nil {
		x.Log.Warn("the next DEL will run all plugins again", "attachment", x.call, "error", err)
	}
}

// sweepProgress removes the files of attachments that are no longer cached, as after a DEL by libcni.
func (x run) sweepProgress(cached []entry) {
	keep := make(map[string]bool, len(cached))
	for _, e := range cached {
		keep[e.key.fileName()] = true
	}

	files, _ := readDir(x.dir(progressDir)) // the next GC tries again
	for _, f := range files {
		if _, ours := parseFileName(f.Name()); ours && !keep[f.Name()] {
			_ = os.Remove(filepath.Join(x.dir(progressDir), f.Name()))
		}
	}
}
