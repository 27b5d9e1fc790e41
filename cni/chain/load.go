package chain

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/confdir"
	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/internal/ordered"
)

// maxConfig is the maximum size of a configuration file in bytes.
const maxConfig = confdir.MaxFile

// ErrNetworkNotFound reports that the files of a directory do not contain a network.
var ErrNetworkNotFound = errors.New("no such network")

// Load reads the network configuration at path. Unless loadOnlyInlinedPlugins is set, it appends drop-in plugins: the
// *.conf files, sorted by name, in the sibling directory that is named after the network. An invalid drop-in is an
// error. Hidden files are ignored and symbolic links are followed; a file in place of that directory is ignored.
// A single-plugin configuration gets no drop-ins.
func Load(path string) (*List, error) {
	data, err := document.ReadFile(path, maxConfig)
	if err != nil {
		return nil, fmt.Errorf("load network configuration: %w", err)
	}
	return load(path, data)
}

// load parses data, the content of the file at path, and adds the network's drop-ins.
func load(path string, data []byte) (*List, error) {
	l, err := parse(data)
	if err == nil {
		err = l.addDropIns(path)
	}
	if err == nil {
		err = l.checkComplete()
	}
	if err != nil {
		return nil, fmt.Errorf("load network configuration %s: %w", path, err)
	}
	return l, nil
}

// dropInFiles returns the drop-in files for the list that was loaded from path.
func (l *List) dropInFiles(path string) ([]string, error) {
	dir := filepath.Join(filepath.Dir(path), l.Name)
	info, err := os.Stat(dir)
	isFile := err == nil && !info.IsDir()
	if !l.extensible() || isFile {
		return nil, nil
	}
	return configFiles(dir, ".conf")
}

// addDropIns appends the plugins of the network's drop-in files. path is the file of the list itself.
func (l *List) addDropIns(path string) error {
	files, err := l.dropInFiles(path)
	if err != nil || len(files) == 0 {
		return err
	}

	plugins := make([]Plugin, len(files))
	for i, file := range files {
		data, err := confdir.ReadDropIn(file)
		if err != nil {
			return fmt.Errorf("add plugin: %w", err)
		}
		if plugins[i], err = parseDropIn(data); err != nil {
			return fmt.Errorf("add plugin from %s: %w", file, err)
		}
	}

	l.add(plugins...) // at once, because it encodes the whole list
	return nil
}

// LoadNetwork finds the network called name in dir. It returns the first file that contains the network,
// in the order of the file names, *.conflist before *.conf and *.json. Other files are ignored, even invalid ones:
// an invalid file is an error only if it contains the network. If the network is not found, the error matches
// [ErrNetworkNotFound] and names the files that cannot be read.
func LoadNetwork(dir, name string) (*List, error) {
	if err := checkIdentifier("name", name); err != nil {
		return nil, fmt.Errorf("load network: %w", err)
	}

	lists, listsErr := configFiles(dir, ".conflist")
	singles, singlesErr := configFiles(dir, ".conf", ".json")
	if err := cmp.Or(listsErr, singlesErr); err != nil {
		return nil, fmt.Errorf("load network %s: %w", name, err)
	}

	var unclear []error
	for _, file := range append(lists, singles...) {
		data, err := document.ReadFile(file, maxConfig)
		if err != nil {
			unclear = append(unclear, err)
			continue
		}

		found, err := networkName(data)
		switch found {
		case name:
			return load(file, data)
		case "":
			unclear = append(unclear, fmt.Errorf("%s: %w", file, err))
		}
	}

	return nil, notFound(dir, name, unclear)
}

func notFound(dir, name string, unclear []error) error {
	err := fmt.Errorf("load network %s from %s: %w", name, dir, ErrNetworkNotFound)
	if len(unclear) == 0 {
		return err
	}
	return fmt.Errorf("%w; these files cannot be read: %s", err, errors.Join(unclear...).Error())
}

// networkName returns the network name from a document that may be invalid. The error is never nil, and matters only
// if the name is empty: it then gives the reason.
func networkName(data []byte) (string, error) {
	text, err := document.Parse(data)
	if err == nil {
		err = missing("name", "specify the network name")
	}
	o, _ := ordered.Parse(text) // err already reports a syntax error
	return o.Text("name"), err
}

// configFiles lists the regular files in dir that have one of the extensions, by name. The list of a missing
// directory is empty.
func configFiles(dir string, extensions ...string) ([]string, error) {
	entries, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("list configuration files: %w", err)
	}

	var files []string
	for _, e := range entries {
		path := filepath.Join(dir, e.Name())
		if strings.HasPrefix(e.Name(), ".") || !slices.Contains(extensions, filepath.Ext(e.Name())) {
			continue
		}
		if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() {
			files = append(files, path)
		}
	}
	return files, nil
}
