package cnitest

import (
	"bytes"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/cnikit/cnikit/cni"
)

func (p *caseEnv) existingDirs() []string {
	return slices.DeleteFunc(p.dirs(), func(dir string) bool {
		_, err := os.Stat(dir)
		return err != nil
	})
}

// withMounts runs a part of the case with other mounts. Without the permission to mount the case is skipped.
func (p *caseEnv) withMounts(mount func([]string) error, part func()) {
	dirs := p.existingDirs()
	usual := p.mounts
	m, err := newMounts(p.node, func() error { return mount(dirs) })
	if err != nil {
		p.skip("needs permission to mount: %v", err)
	}
	defer m.Close()

	defer func() { p.mounts = usual }()
	p.mounts = m
	part()
}

// stateReadOnly checks that a plugin that needs to write fails cleanly while its state directories are read-only, and
// recovers once they are writable again.
func stateReadOnly(p *caseEnv) {
	p.needReuse()
	old, a := p.attached(), p.container()
	if len(p.stateFiles()) == 0 {
		p.skip("ADD leaves no file in %s", strings.Join(p.dirs(), ", "))
	}
	p.makeRoom(old)
	p.prepare(a)

	writes := false
	p.withMounts(mountReadOnly, func() { writes = p.addReadOnly(old, a) })
	if !writes {
		p.needSuccess(p.del(a))
		return
	}
	p.delWritable(a)

	if p.target.Single {
		old = p.attached()
	}
	p.withMounts(mountReadOnly, func() { p.delReadOnly(old) })
	p.delWritable(old)

	p.expectSuccess("ADD once the state directories are writable again", p.newAddRequest())
}

// addReadOnly adds an attachment beside an old one. It reports whether the plugin needs to write.
func (p *caseEnv) addReadOnly(old, a *attachment) bool {
	before := p.snapshot(old, a)
	got := p.add(a)
	p.expectWellFormed("ADD with read-only state directories", got)
	if got.exit == 0 {
		return false
	}
	if diff := p.settledDiff(before, old, a); diff != "" {
		p.fault("the state directories are read-only; ADD fails (%s), and the state differs (+ left behind, - removed):\n%s",
			got, excerpt(diff))
	}
	return true
}

func (p *caseEnv) delReadOnly(old *attachment) {
	got := p.del(old)
	p.expectWellFormed("DEL with read-only state directories", got)
	if names := p.filesRecording(old); got.exit == 0 && names != "" {
		p.fault("the state directories are read-only; DEL claims success, but files still name the container: %s", names)
	}
}

func (p *caseEnv) delWritable(a *attachment) {
	p.expectSuccess("DEL once the state directories are writable again", p.request(cni.CommandDel, a))
	if names := p.filesRecording(a); names != "" {
		p.fault("the state directories are writable again and DEL succeeded, but files still name the container: %s", names)
	}
}

// filesRecording returns the files that mention the container ID, except those of earlier plugins. Logs and databases
// do not count: a journal or a free page keeps the ID of a deleted record.
func (p *caseEnv) filesRecording(a *attachment) string {
	files := slices.DeleteFunc(p.filesMentioning(a), func(file string) bool {
		if slices.Contains(a.mentioned, file) {
			return true
		}
		if strings.Contains(file, a.id) {
			return false
		}

		content, _ := os.ReadFile(strings.ReplaceAll(file, Placeholder, p.stateDir())) // filesMentioning could read it
		return isJournal(file, content)
	})
	return strings.Join(files, ", ")
}

// isJournal reports whether a file is a log or a database.
func isJournal(file string, content []byte) bool {
	return strings.HasSuffix(file, ".log") || bytes.Contains(content, []byte{0}) || !utf8.Valid(content)
}

func stateReadOnlyStatus(p *caseEnv) {
	p.bystander()
	a := p.container()
	p.prepare(a)

	p.withMounts(mountReadOnly, func() {
		if p.add(a).exit == 0 {
			p.skip("ADD succeeds although its directories are read-only")
		}
		r := p.request(cni.CommandStatus, nil)
		r.config["cniVersion"] = "1.1.0"
		p.expectFailure("STATUS while ADD fails on read-only state directories", r)
	})
}

const filler = "cnitest-filler"

// fillDisks writes a filler file to each directory until its file system is full.
func fillDisks(dirs []string) error {
	for _, dir := range dirs {
		f, err := os.Create(filepath.Join(dir, filler))
		if err != nil {
			return err
		}
		for err == nil {
			_, err = f.Write(make([]byte, 4096))
		}
		if closed := f.Close(); closed != nil || !isNoSpace(err) {
			return errors.Join(err, closed)
		}
	}
	return nil
}

// stateFull runs all calls with the state directories on a small tmpfs, which it fills and frees again.
func stateFull(p *caseEnv) {
	p.needReuse()
	p.withMounts(mountSmallTmpfs, func() {
		dirs := p.existingDirs()
		first := p.container() // creates the shared objects
		p.mayRefuse(p.add(first), "a file system of 1 MB")
		p.makeRoom(first)

		a := p.container()
		p.prepare(a)

		p.must(p.inNode(func() error { return fillDisks(dirs) }))
		p.addWhenFull(dirs, a)

		for _, dir := range dirs {
			p.must(p.inNode(func() error { return os.Remove(filepath.Join(dir, filler)) }))
		}
		for _, command := range []cni.Command{cni.CommandAdd, cni.CommandDel} {
			p.expectSuccess(fmt.Sprintf("%s once the file system has free space again", command), p.request(command, a))
		}
	})
}

// addWhenFull runs ADD and DEL on a full file system. It reports network objects left by the failed ADD, and files left
// after DEL. The case is skipped if ADD succeeds.
func (p *caseEnv) addWhenFull(dirs []string, a *attachment) {
	filesBefore := p.listFileNames(dirs)
	stateBefore := p.snapshot(a)

	got := p.add(a)
	p.expectWellFormed("ADD on a full file system", got)
	if got.exit == 0 {
		p.needSuccess(p.del(a))
		p.skip("ADD succeeds although the file system is full")
	}

	diff := p.await(func() string { return linesWith(leftBehind(stateBefore, p.snapshot(a)), "file", dropMatches) })
	if diff != "" {
		p.fault("the file system is full; ADD fails (%s), and the state differs (+ left behind, - removed):\n%s",
			got, excerpt(diff))
	}

	deleted := "DEL succeeded"
	if got := p.del(a); !got.succeeded() {
		p.claimFailure(got)
		deleted = "DEL failed, too"
		p.fault("DEL after a failed ADD on a full file system: %s", got)
	}
	if diff := filesBefore.Diff(p.listFileNames(dirs)); diff != "" {
		p.fault("the file system is full; ADD failed, %s, and the state differs (+ left behind, - removed):\n%s",
			deleted, excerpt(strings.ReplaceAll(diff, p.stateDir(), Placeholder)))
	}
}

// listFileNames lists the files below dirs as the plugin's mount namespace shows them.
func (p *caseEnv) listFileNames(dirs []string) (names State) {
	p.must(p.inNode(func() (err error) {
		names, err = fileState(dirs)
		return err
	}))

	for i := range names {
		names[i] = strings.Join(strings.Fields(names[i])[:2], " ") // keep only "file PATH"
	}
	return names
}

// stateTorn simulates a power loss: it corrupts each file that ADD creates in several ways, on a fresh node for every
// combination. The plugin passes if each call succeeds or prints a CNI error, and an attachment with intact files
// keeps its resources and can still be deleted.
func stateTorn(p *caseEnv) {
	ways := []struct {
		what string
		tear func(content []byte) []byte
	}{
		{"empty", func([]byte) []byte { return nil }},
		{"truncated", func(content []byte) []byte { return content[:len(content)/2] }},
		{"garbage", func(content []byte) []byte { return []byte(strings.Repeat("\x00{\xff", 1+len(content)/3)) }},
	}

	torn := 0
	for _, way := range ways {
		for number, more := 0, true; more; number++ {
			p.onNewNode(fmt.Sprintf("%s-%d", way.what[:3], number), func(q *caseEnv) {
				more = q.corruptFile(number, way.what, way.tear)
			})
			if more {
				torn++
			}
		}
	}

	if torn == 0 {
		p.skip("ADD leaves no file of its own in %s", strings.Join(p.dirs(), ", "))
	}
}

// corruptFile adds an attachment, applies tear to its file with the index number, and checks how the plugin copes. It
// returns false if there are no more files to try.
func (p *caseEnv) corruptFile(number int, what string, tear func([]byte) []byte) bool {
	const maxFiles = 8
	kept, a := p.bystander(), p.container()
	p.prepare(a)
	before := p.stateFiles()
	p.needAdd(a)
	files := slices.DeleteFunc(p.stateFiles(), func(path string) bool { return slices.Contains(before, path) })
	if number >= min(len(files), maxFiles) {
		return false
	}

	intact := func() []string { // the state of the other attachment
		has := p.filesMentioning(kept)
		if p.version >= "0.4.0" && p.check(kept).succeeded() {
			has = append(has, "a CHECK that succeeds")
		}
		return has
	}
	was := intact()
	distinctIPs := !shareAddress(kept, a)

	content, err := os.ReadFile(files[number])
	p.must(err)
	p.must(os.WriteFile(files[number], tear(content), 0o600))
	torn := strings.ReplaceAll(files[number], p.stateDir(), Placeholder) + " is " + what

	if p.target.Single { // kept is deleted, so only crashes count
		p.occupants.forget() // ADD may well fail after a DEL that could not read the file
		p.callsWith(torn, a, kept)
		if now, err := os.ReadFile(files[number]); err == nil && bytes.Equal(now, tear(content)) {
			p.must(os.WriteFile(files[number], content, 0o600)) // or the device could stay in use for later cases
		}
		return true
	}

	if another := p.callsWith(torn, a, kept); distinctIPs && shareAddress(kept, another) {
		p.fault("when %s, ADD assigns an IP that another container still uses: %s", torn, another.parsed)
	}
	has := intact()
	if lost := slices.DeleteFunc(was, func(thing string) bool { return slices.Contains(has, thing) }); len(lost) > 0 {
		p.fault("%s, and an attachment with intact files has lost %s", torn, strings.Join(lost, ", "))
	}
	p.expectSuccess(torn+"; DEL of an attachment with intact files", p.request(cni.CommandDel, kept))
	return true
}

// callsWith runs CHECK, DEL, GC and ADD while a file is corrupt, and reports crashes. It returns the attachment that it
// tried to add.
func (p *caseEnv) callsWith(torn string, a, kept *attachment) (another *attachment) {
	another = p.container()
	calls := []*request{p.request(cni.CommandDel, a), p.request(cni.CommandAdd, another)}
	if p.version >= "1.1.0" {
		calls = slices.Insert(calls, 1, p.gcRequest(kept))
	}
	if p.version >= "0.4.0" {
		calls = slices.Insert(calls, 0, p.request(cni.CommandCheck, a))
	}

	for _, r := range calls {
		got := p.do(r)
		p.expectWellFormed(torn+", and "+got.command, got)
		if got.command == string(cni.CommandAdd) {
			p.storeResult(another, got)
		}
	}
	return another
}

// stateFiles returns the regular files in the plugin's directories.
func (p *caseEnv) stateFiles() []string {
	paths, err := regularFiles(p.dirs())
	p.must(err)
	return paths
}

func regularFiles(dirs []string) (paths []string, err error) {
	state, err := fileState(dirs)
	for _, line := range state {
		if strings.Contains(line, " bytes sha256 ") {
			paths = append(paths, strings.Fields(line)[1])
		}
	}
	return paths, err
}

// shareAddress reports whether two attachments have an IP in common.
func shareAddress(a, b *attachment) bool {
	return a.parsed != nil && b.parsed != nil &&
		slices.ContainsFunc(a.addresses(), func(addr netip.Addr) bool { return slices.Contains(b.addresses(), addr) })
}
