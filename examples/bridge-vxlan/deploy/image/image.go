package image

import (
	"archive/tar"
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path"
	"regexp"
	"runtime"
	"slices"
	"strings"
)

// defaultMode is the mode of programs, the most common files of such an image.
const defaultMode fs.FileMode = 0o755

// Image describes an image. The image contains the listed files and links, and their parent
// directories.
type Image struct {
	// Ref is the full name, with registry, path and tag, such as "localhost/cnikit:dev". A runtime would expand a
	// shorter name, and then fail to find the image.
	Ref string

	// Architecture is the architecture of the programs, as Go names it. Default: the architecture
	// of this program.
	Architecture string

	Files []File

	// Links are symbolic links, from absolute path to target.
	Links map[string]string

	// Entrypoint is the program with its first arguments. If its path is absolute, the image must
	// contain it.
	Entrypoint []string

	// Cmd holds the arguments after Entrypoint, unless a container sets its own.
	Cmd []string

	Env []string // "KEY=value"

	// Labels describe the image, with keys such as "org.opencontainers.image.version".
	Labels map[string]string

	// Compress stores the layer with gzip. The digest then also depends on the version of Go.
	Compress bool
}

// File is one regular file, owned by root.
type File struct {
	Path    string      // absolute, in the image
	Mode    fs.FileMode // permissions; default 0755
	From    string      // file on this machine with the content; links are followed
	Content []byte      // content, if From is empty
}

// ref is the grammar of the distribution project, without its optional parts: registry, path and
// tag are required.
var ref = regexp.MustCompile(`^(?:(?:localhost|[A-Za-z0-9-]+(?:\.[A-Za-z0-9-]+)+)(?::[0-9]+)?|[A-Za-z0-9-]+:[0-9]+)` +
	`(?:/[a-z0-9]+(?:(?:\.|_|__|-+)[a-z0-9]+)*)+:[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}$`)

// Write writes the image to w as a tar file. If i is invalid, Write writes nothing and returns an
// error with value, reason and fix. It fails if a file changes meanwhile. It reads each file twice
// and never holds a whole file in memory.
func Write(w io.Writer, i Image) error { return WriteAll(w, i) }

// WriteAll is [Write] for several images in one tar file. Images with the same files and links
// share one layer. Images with the same Ref and different architectures become one multi-platform
// image; a reader of Docker's older format gets the first.
func WriteAll(w io.Writer, images ...Image) error {
	contents := make([]content, 0, len(images))
	for _, i := range images {
		i.Architecture = cmp.Or(i.Architecture, runtime.GOARCH)
		if err := i.validate(); err != nil {
			return err
		}
		l, err := i.layer()
		if err != nil {
			return err
		}
		contents = append(contents, content{Image: i, layer: l})
	}

	return writeLayout(tar.NewWriter(w), contents)
}

func (i Image) validate() error {
	if len(i.Ref) > 255 || !ref.MatchString(i.Ref) {
		return fmt.Errorf("image reference %q: is not the whole name of an image; "+
			"write registry, path and tag, such as localhost/cnikit:dev", i.Ref)
	}

	for _, env := range i.Env {
		if key, _, ok := strings.Cut(env, "="); !ok || key == "" || strings.ContainsRune(env, 0) {
			return fmt.Errorf("environment %q: is not a setting; write KEY=value", env)
		}
	}

	if len(i.Entrypoint) == 0 || !path.IsAbs(i.Entrypoint[0]) {
		return nil
	}
	_, linked := i.Links[i.Entrypoint[0]]
	if linked || slices.ContainsFunc(i.Files, func(f File) bool { return f.Path == i.Entrypoint[0] }) {
		return nil
	}
	return fmt.Errorf("entrypoint %q: is not in the image; add the file, or name one that is there", i.Entrypoint[0])
}

// layer is the content of the image, by absolute path.
type layer map[string]entry

// entry is a file, directory or link in a layer. The content of a file comes from the disk or from
// memory.
type entry struct {
	header  tar.Header
	from    string
	content []byte
}

func (i Image) layer() (layer, error) {
	l := layer{}
	for _, f := range i.Files {
		if err := l.addFile(f); err != nil {
			return nil, fmt.Errorf("file %q: %w", f.Path, err)
		}
	}

	for _, name := range slices.Sorted(maps.Keys(i.Links)) {
		target := i.Links[name]
		if target == "" || strings.ContainsRune(target, 0) {
			return nil, fmt.Errorf("link %q: target %q is not a path", name, target)
		}
		link := entry{header: tar.Header{Typeflag: tar.TypeSymlink, Linkname: target, Mode: 0o777}}
		if err := l.add(name, link); err != nil {
			return nil, fmt.Errorf("link %q: %w", name, err)
		}
	}
	return l, nil
}

func (l layer) addFile(f File) error {
	if f.Mode&^fs.ModePerm != 0 {
		return fmt.Errorf("mode %v is more than permissions; use the lowest nine bits", f.Mode)
	}

	size := int64(len(f.Content))
	if f.From != "" {
		switch info, err := os.Stat(f.From); {
		case f.Content != nil:
			return fmt.Errorf("it has both content and a file to take it from, %s; leave one out", f.From)
		case err != nil:
			return err
		case !info.Mode().IsRegular():
			return fmt.Errorf("%s is not a regular file", f.From)
		default:
			size = info.Size()
		}
	}

	header := tar.Header{Typeflag: tar.TypeReg, Mode: int64(cmp.Or(f.Mode, defaultMode)), Size: size}
	return l.add(f.Path, entry{header: header, from: f.From, content: f.Content})
}

// add adds an entry and its parent directories.
func (l layer) add(name string, e entry) error {
	if !path.IsAbs(name) || path.Clean(name) != name || name == "/" || strings.ContainsRune(name, 0) {
		return fmt.Errorf("the path is not an absolute one without detours; write one such as /bin/program")
	}
	if there, ok := l[name]; ok {
		if there.header.Typeflag == tar.TypeDir {
			return fmt.Errorf("the path names a directory with other files; use another one")
		}
		return fmt.Errorf("the path is there twice; use another one, or leave it out")
	}

	for dir := path.Dir(name); dir != "/"; dir = path.Dir(dir) {
		if there, ok := l[dir]; ok && there.header.Typeflag != tar.TypeDir {
			return fmt.Errorf("%s is not a directory in the image; use another path", dir)
		}
		l[dir] = entry{header: tar.Header{Typeflag: tar.TypeDir, Name: dir[1:] + "/", Mode: 0o755}}
	}

	e.header.Name = name[1:]
	l[name] = e
	return nil
}

// write writes the layer in the order of its paths, each directory before its content.
func (l layer) write(w io.Writer) error {
	tw := tar.NewWriter(w)
	for _, name := range slices.Sorted(maps.Keys(l)) {
		e := l[name]
		if err := tw.WriteHeader(&e.header); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		if err := e.writeContent(tw); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return tw.Close()
}

func (e entry) writeContent(w io.Writer) error {
	if e.from == "" {
		_, err := w.Write(e.content)
		return err
	}

	f, err := os.Open(e.from)
	if err != nil {
		return err
	}
	defer f.Close() //nolint:errcheck // nothing was written

	if _, err = io.CopyN(w, f, e.header.Size); errors.Is(err, io.EOF) {
		return errChanged // the file is shorter than before
	}
	return err
}
