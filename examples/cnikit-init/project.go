package main

import (
	"bytes"
	"cmp"
	"context"
	"embed"
	"fmt"
	"go/format"
	"hash/crc32"
	"io"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"text/template"
)

//go:embed templates
var templates embed.FS

// A project is the module to write. The templates read its exported fields.
type project struct {
	Kind, Module, Name, Dir string
	Source                  source
	HeldBack                []string // the pins that need a newer Go, as path@version

	// A network claims these on each node. They derive from the module path, so that two networks rarely share one.
	Mark int // protocol and metric of its routes; neither routing daemons nor cnikit's backends use these ranges
	Port int // below the ranges of node ports and ephemeral ports

	example  string   // the folder in examples/ to copy; the project's name replaces its name
	packages []string // from other examples; each becomes a folder of the project
}

func newProject(kind, module string) (*project, error) {
	hash := crc32.ChecksumIEEE([]byte(module))
	p := &project{
		Kind: kind, Module: module,
		Mark: int(100 + hash%2*100 + hash/2%50), // 100 to 149, or 200 to 249
		Port: int(20000 + hash/100%10000),
	}

	switch kind {
	case "plugin":
		p.example = "minimal-plugin"
	case "network":
		p.example = "custom-agent"
		p.packages = []string{"custom-backend/gateways"}
	case "extension":
		p.example = "datapath-extension"
	default:
		return nil, fmt.Errorf("kind %q: is unknown; use plugin, network or extension", kind)
	}

	var err error
	p.Name, err = nameOf(kind, module)
	return p, err
}

// nameOf returns the last element of a module path, without a major version. It must suit a file, a plugin type, a
// network and a Kubernetes object alike. The go command checks the finer rules of a path later.
func nameOf(kind, module string) (string, error) {
	const maxLength = 32 // the name goes into a socket path, which is limited to 107 bytes
	name := path.Base(regexp.MustCompile(`/v[0-9]+$`).ReplaceAllString(module, ""))
	yamlWords := []string{"y", "n", "yes", "no", "on", "off", "true", "false", "null"}
	plugins := []string{
		"bandwidth", "bridge", "dhcp", "dummy", "firewall", "flannel", "host-device", "host-local", "ipvlan", "loopback",
		"macvlan", "portmap", "ptp", "route-override", "sbr", "static", "tap", "tuning", "vlan", "vrf",
	}

	fault := ""
	switch {
	case !regexp.MustCompile(`^[a-z0-9][a-z0-9-]*(\.[a-z0-9-]+)+(/[\w.~-]+)+$`).MatchString(module):
		fault = "is not a domain followed by a path"
	case strings.HasPrefix(module+"/", cnikit+"/"):
		fault = "belongs to cnikit"
	case !regexp.MustCompile(`^[a-z]([a-z0-9-]*[a-z0-9])?$`).MatchString(name):
		fault = fmt.Sprintf("the name %q must have only lowercase letters, digits and inner hyphens, "+
			"and start with a letter", name)
	case len(name) > maxLength:
		fault = fmt.Sprintf("the name %q is longer than %d characters", name, maxLength)
	case name == "cnikit", strings.HasPrefix(name, "cnikit-"):
		fault = fmt.Sprintf("the name %q would collide with cnikit's own files on a node", name)
	case kind != "extension" && slices.Contains(plugins, name): // an extension installs no program on a node
		fault = fmt.Sprintf("the name %q would collide with the files of a well-known plugin on a node", name)
	case name == "vendor", name == "uninstall", slices.Contains(yamlWords, name):
		fault = fmt.Sprintf("the name %q has a special meaning in the project's files", name)
	default:
		return name, nil
	}
	return "", fmt.Errorf("module %q: %s; use a path such as example.com/acme/mynet", module, fault)
}

// write fills an empty folder.
func (p *project) write(ctx context.Context, dir string) error {
	if _, err := goCommand(ctx, dir, "mod", "init", p.Module); err != nil {
		return err
	}
	if err := p.writeTemplates(dir); err != nil {
		return err
	}
	if err := p.copyExamples(dir); err != nil {
		return err
	}
	return p.requireSource(ctx, dir)
}

func (p *project) writeTemplates(dir string) error {
	files := map[string]string{
		"README.md": "README.md.tmpl", "Makefile": "Makefile.tmpl", ".gitignore": "gitignore",
		".github/workflows/test.yml": "workflow.yml",
	}
	if p.Kind != "plugin" {
		files["Dockerfile"] = "Dockerfile.tmpl"
	}

	for file, name := range files {
		var content bytes.Buffer
		if err := p.render(&content, name); err != nil {
			return err
		}
		if err := writeFile(filepath.Join(dir, file), content.Bytes()); err != nil {
			return err
		}
	}
	return nil
}

func (p *project) render(w io.Writer, name string) error {
	t, err := template.ParseFS(templates, "templates/"+name)
	if err != nil {
		return err
	}
	return t.Execute(w, p)
}

func (p *project) copyExamples(dir string) error {
	for _, pkg := range p.packages {
		if err := p.copyExample(pkg, filepath.Join(dir, path.Base(pkg))); err != nil {
			return err
		}
	}
	return p.copyExample(p.example, dir)
}

// copyExample copies the sources of an example under the project's names. A clone may also have build output there.
func (p *project) copyExample(example, dir string) error {
	sources := []string{".go", ".c", ".h", ".o", ".yaml", ".json", ".conflist"}
	internalImport := regexp.MustCompile(`(?m)^(import)?\s+(\S+ )?"` + regexp.QuoteMeta(cnikit) + `(/.*)?/internal[/"]`)
	from := os.DirFS(filepath.Join(p.Source.Dir, "examples", example))
	names := p.nameReplacer()

	err := fs.WalkDir(from, ".", func(file string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() || !slices.Contains(sources, path.Ext(file)) {
			return err
		}
		content, err := fs.ReadFile(from, file)
		if err != nil {
			return err
		}

		if file == "example_test.go" {
			return nil // its expected output pins what the author is about to change
		}
		if strings.HasSuffix(file, "_test.go") && internalImport.Match(content) {
			return nil // another module cannot import internal packages
		}

		if path.Ext(file) != ".o" {
			content = []byte(names.Replace(string(content)))
		}
		if path.Ext(file) == ".go" { // the order of imports and the alignment depend on the names
			if content, err = format.Source(content); err != nil {
				return fmt.Errorf("%s: %w", file, err)
			}
		}
		return writeFile(filepath.Join(dir, names.Replace(file)), content)
	})
	if err != nil {
		return fmt.Errorf("copy examples/%s of %s: %w", example, p.Source.Dir, err)
	}
	return nil
}

// nameReplacer replaces whatever identifies the example, in one pass. If two pairs match at one place, the first wins.
func (p *project) nameReplacer() *strings.Replacer {
	pairs := []string{cnikit + "/examples/" + p.example, p.Module, p.example, p.Name}
	for _, pkg := range p.packages {
		pairs = append(pairs, cnikit+"/examples/"+pkg, p.Module+"/"+path.Base(pkg))
	}

	switch p.Kind {
	case "network":
		pairs = append(pairs, "mark = 156", "mark = "+strconv.Itoa(p.Mark), "9700", strconv.Itoa(p.Port))
		// The example keeps the network's name and the prefix with which it was released.
		pairs = append(pairs, `"routed"`, "name", "/run/routed", "/run/"+p.Name, `"cnikit.io"`, "name")
	case "extension":
		pairs = append(pairs, "/extensions/ports/", "/extensions/"+p.Name+"/")
	}
	return strings.NewReplacer(pairs...)
}

// requireSource completes go.mod and go.sum. It starts from cnikit's go.sum, so that few checksums must be fetched.
func (p *project) requireSource(ctx context.Context, dir string) error {
	sums, err := os.ReadFile(filepath.Join(p.Source.Dir, "go.sum"))
	if err != nil {
		return err
	}
	if err := writeFile(filepath.Join(dir, "go.sum"), sums); err != nil {
		return err
	}

	edit := []string{"mod", "edit", "-require", cnikit + "@" + cmp.Or(p.Source.Version, "v0.0.0")}
	if p.Source.Version == "" {
		edit = append(edit, "-replace", cnikit+"="+p.Source.Dir)
	}
	if _, err := goCommand(ctx, dir, edit...); err != nil {
		return err
	}

	return p.requirePins(ctx, dir)
}

func writeFile(file string, content []byte) error {
	if err := os.MkdirAll(filepath.Dir(file), 0o777); err != nil {
		return err
	}
	return os.WriteFile(file, content, 0o666)
}
