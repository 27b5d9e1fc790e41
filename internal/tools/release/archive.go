package main

import (
	"archive/tar"
	"bytes"
	"cmp"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"regexp"
	"slices"
	"strings"
)

// executableMode is the mode of programs and directories.
const executableMode fs.FileMode = 0o755

// archive is the content of a tar file, by name. The name of a directory ends with a slash.
type archive map[string]member

// member is a file or directory, or a link if link is set.
type member struct {
	content []byte
	mode    fs.FileMode // of a file; default 0644
	link    string
	hard    bool // the link is not a symbolic one; its target must sort before it
}

// readDirectory returns the files below dir, except hidden ones. Their names get the prefix.
func readDirectory(dir fs.FS, prefix string) (archive, error) {
	a := archive{}
	err := fs.WalkDir(dir, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() || strings.HasPrefix(entry.Name(), ".") {
			return err
		}

		content, err := fs.ReadFile(dir, name)
		a[prefix+name] = member{content: content}
		return err
	})
	return a, err
}

// readArchive returns the files and symbolic links of a tar file that is not compressed.
func readArchive(r io.Reader) (archive, error) {
	a := archive{}
	for files := tar.NewReader(r); ; {
		header, err := files.Next()
		switch {
		case errors.Is(err, io.EOF):
			return a, nil
		case err != nil:
			return nil, err
		case header.Typeflag == tar.TypeSymlink:
			a[header.Name] = member{link: header.Linkname}
		case header.Typeflag == tar.TypeReg:
			content, err := io.ReadAll(files)
			if err != nil {
				return nil, err
			}
			a[header.Name] = member{content: content, mode: header.FileInfo().Mode()}
		}
	}
}

// setYAMLValue replaces the value of a key that occurs once in a YAML file, and keeps the comments.
func (a archive) setYAMLValue(name, key, value string) error {
	line := regexp.MustCompile(`(?m)^` + key + `: \S+`)
	content := a[name].content
	if n := len(line.FindAll(content, -1)); n != 1 {
		return fmt.Errorf("%s: has the key %q %d times; a release needs it once", name, key, n)
	}

	a[name] = member{content: line.ReplaceAllLiteral(content, fmt.Appendf(nil, "%s: %q", key, value))}
	return nil
}

// write writes a tar file, without times, owners or permissions of this machine.
func (a archive) write(to io.Writer) error {
	w := tar.NewWriter(to)
	for _, name := range slices.Sorted(maps.Keys(a)) {
		m := a[name]
		if err := w.WriteHeader(m.header(name)); err != nil {
			return err
		}
		if _, err := w.Write(m.content); err != nil {
			return err
		}
	}
	return w.Close()
}

func (m member) header(name string) *tar.Header {
	switch {
	case m.hard:
		return &tar.Header{Typeflag: tar.TypeLink, Name: name, Mode: int64(executableMode), Linkname: m.link}
	case m.link != "":
		return &tar.Header{Typeflag: tar.TypeSymlink, Name: name, Mode: 0o777, Linkname: m.link}
	case strings.HasSuffix(name, "/"):
		return &tar.Header{Typeflag: tar.TypeDir, Name: name, Mode: int64(executableMode)}
	}
	return &tar.Header{Typeflag: tar.TypeReg, Name: name, Mode: int64(cmp.Or(m.mode, 0o644)), Size: int64(len(m.content))}
}

// pack returns the compressed tar file.
func (a archive) pack() ([]byte, error) {
	var packed bytes.Buffer
	compressed := gzip.NewWriter(&packed)
	if err := a.write(compressed); err != nil {
		return nil, err
	}

	err := compressed.Close()
	return packed.Bytes(), err
}
