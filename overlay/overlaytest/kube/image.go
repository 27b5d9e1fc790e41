package kube

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/test/rig"
)

// An image is what a Dockerfile adds to its base.
type image struct {
	files           []rig.Mount
	env             map[string]string
	entrypoint, cmd []string
}

// readImage reads the Dockerfile in dir. built has the files that stand in for sources of COPY.
func readImage(dir string, built map[string]string) (*image, error) {
	text, err := os.ReadFile(filepath.Join(dir, "Dockerfile"))
	if err != nil {
		return nil, err
	}

	i := &image{env: map[string]string{"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}}
	stages := strings.Split(strings.ReplaceAll(string(text), "\\\n", " "), "\nFROM ")
	for line := range strings.Lines(stages[len(stages)-1]) {
		instruction, rest, _ := strings.Cut(strings.TrimSpace(line), " ")
		switch strings.ToUpper(instruction) {
		case "COPY":
			err = i.copy(strings.Fields(rest), dir, built)
		case "ENV":
			for pair := range strings.FieldsSeq(rest) {
				name, value, _ := strings.Cut(pair, "=")
				i.env[name] = os.Expand(strings.Trim(value, `"`), func(name string) string { return i.env[name] })
			}
		case "ENTRYPOINT":
			i.entrypoint = commandOf(rest)
		case "CMD":
			i.cmd = commandOf(rest)
		}
		if err != nil {
			return nil, fmt.Errorf("read Dockerfile: %s %s: %w", instruction, rest, err)
		}
	}
	return i, nil
}

// commandOf reads the exec form or the shell form of a command.
func commandOf(text string) (args []string) {
	if json.Unmarshal([]byte(text), &args) != nil {
		return []string{"/bin/sh", "-c", text}
	}
	return args
}

func (i *image) copy(args []string, dir string, built map[string]string) error {
	args = slices.DeleteFunc(args, func(arg string) bool { return strings.HasPrefix(arg, "--") })
	if len(args) < 2 {
		return errors.New("name a source and a destination")
	}

	sources, destination := args[:len(args)-1], args[len(args)-1]
	for _, source := range sources {
		from := cmp.Or(built[path.Clean(source)], filepath.Join(dir, source))
		info, err := os.Stat(from)
		if err != nil {
			return fmt.Errorf("%w; if it is a program, pass its package to kube.New", err)
		}

		to := path.Join("/", destination)
		if strings.HasSuffix(destination, "/") && !info.IsDir() {
			to = path.Join(to, path.Base(source))
		}
		i.files = append(i.files, rig.Mount{From: from, To: to, ReadOnly: true})
	}
	return nil
}

// lookPath returns the path of a program in the image.
func (i *image) lookPath(program string) (string, error) {
	dirs := []string{"/"}
	if !strings.Contains(program, "/") {
		dirs = strings.Split(i.env["PATH"], ":")
	}

	for _, dir := range dirs {
		file := path.Join(dir, program)
		if slices.ContainsFunc(i.files, func(m rig.Mount) bool { return m.To == file }) {
			return file, nil
		}
	}
	return "", fmt.Errorf("program %q: is not in the image or its PATH; compare the manifest with the Dockerfile", program)
}
