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

	Readme       string // its file name
	HasGitignore bool   // the folder has one already

	// A network claims these on each node. They derive from the module path, so that two networks rarely share one.
	Mark int // protocol and metric of its routes; neither routing daemons nor cnikit's backends use these ranges
	Port int // below the ranges of node ports and ephemeral ports

	example  string   // the folder in examples/ to copy; the project's name replaces its name
	packages []string // from other examples; each becomes a folder of the project
}

func newProject(kind, module string) (*project, error) {
	hash := crc32.ChecksumIEEE([]byte(module))
	p := &project{
		Kind: kind, Module: module, Readme: "README.md",
		Mark: int(100 + hash%2*100 + hash/2%50), // 100 to 149, or 200 to 249
		Port: int(20000 + hash/100%10000),
	}

	switch kind {
	case "plugin":
		p.example = "pod-sysctl"
	case "main-plugin":
		p.example = "point-to-point"
	case "network":
		p.example = "custom-agent"
		p.packages = []string{"custom-backend/gateways"}
	case "secondary-network":
		p.example = "tenant-networks"
	case "extension":
		p.example = "datapath-extension"
	default:
		return nil, fmt.Errorf("kind %q: is unknown; use plugin, main-plugin, network, secondary-network or extension", kind)
	}

	// The go command checks the finer rules of a path later.
	if !regexp.MustCompile(`^\w[\w.~-]*(/[\w.~-]+)*$`).MatchString(module) {
		return nil, moduleError(module, "is not a module path")
	}
	if strings.HasPrefix(module+"/", cnikit+"/") {
		return nil, moduleError(module, "belongs to cnikit")
	}

	p.Name = nameOf(kind, module)
	return p, nil
}

func moduleError(module, fault string) error {
	return fmt.Errorf("module %q: %s; use a path such as example.com/acme/mynet", module, fault)
}

// nameOf derives a name from the last element of a module path, without a major version. It suits a file, a plugin
// type, a network and a Kubernetes object alike.
func nameOf(kind, module string) string {
	const maxLength = 32 // the name goes into a socket path, which is limited to 107 bytes
	last := path.Base(regexp.MustCompile(`[/.]v[0-9]+$`).ReplaceAllString(module, ""))
	name := strings.Trim(regexp.MustCompile(`[^a-z0-9-]+`).ReplaceAllString(strings.ToLower(last), "-"), "-")

	// These mean something else in the project's folder or in YAML.
	taken := []string{
		"vendor", "uninstall", "network-attachment", "two-tenants",
		"y", "n", "yes", "no", "on", "off", "true", "false", "null",
	}
	if kind != "extension" { // the other kinds put their files next to those of well-known plugins
		taken = append(taken,
			"bandwidth", "bridge", "dhcp", "dummy", "firewall", "flannel", "host-device", "host-local", "ipvlan",
			"loopback", "macvlan", "portmap", "ptp", "route-override", "sbr", "static", "tap", "tuning", "vlan", "vrf")
	}

	startsWithLetter := regexp.MustCompile(`^[a-z]`).MatchString(name)
	if !startsWithLetter || strings.HasPrefix(name+"-", "cnikit-") || slices.Contains(taken, name) {
		name = "my-" + name
	}
	return strings.TrimRight(name[:min(len(name), maxLength)], "-")
}

// write fills an empty folder.
func (p *project) write(ctx context.Context, dir string) error {
	if standard, _ := goCommand(ctx, dir, "list", "-f", "{{.Standard}}", p.Module); standard == "true" {
		return moduleError(p.Module, "is a package of Go's standard library")
	}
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
		p.Readme: "README.md.tmpl", "Makefile": "Makefile.tmpl", ".github/workflows/test.yml": "workflow.yml",
	}
	if p.HasGitignore {
		files["bin/.gitignore"] = "gitignore"
	} else {
		files[".gitignore"] = "gitignore"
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
	if p.Kind == "main-plugin" {
		if err := p.copyRollout(dir); err != nil {
			return err
		}
	}
	return p.copyExample(p.example, dir)
}

// copyRollout copies the script that both kinds of plugin share.
func (p *project) copyRollout(dir string) error {
	script, err := os.ReadFile(filepath.Join(p.Source.Dir, "examples", "pod-sysctl", "rollout.sh"))
	if err != nil {
		return err
	}
	return writeFile(filepath.Join(dir, "rollout.sh"), bytes.ReplaceAll(script, []byte("pod-sysctl"), []byte(p.Name)))
}

// copyExample copies the sources of an example under the project's names. A clone may also have build output there.
func (p *project) copyExample(example, dir string) error {
	sources := []string{".go", ".c", ".h", ".o", ".yaml", ".json", ".conflist", ".sh"}
	internalImport := regexp.MustCompile(`(?m)^(import)?\s+(\S+ )?"` + regexp.QuoteMeta(cnikit) + `(/.*)?/internal[/"]`)
	from := os.DirFS(filepath.Join(p.Source.Dir, "examples", example))
	names := p.nameReplacer()

	err := fs.WalkDir(from, ".", func(file string, entry fs.DirEntry, err error) error {
		isSource := slices.Contains(sources, path.Ext(file)) || file == "Dockerfile"
		if err != nil || !entry.Type().IsRegular() || !isSource {
			return err
		}
		content, err := fs.ReadFile(from, file)
		if err != nil {
			return err
		}

		if file == "example_test.go" {
			return nil // its expected output pins what the author is about to change
		}

		if path.Ext(file) != ".o" {
			content = []byte(names.Replace(string(content)))
		}
		if strings.HasSuffix(file, "_test.go") && internalImport.Match(content) {
			return nil // another module cannot import cnikit's internal packages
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
		// The example has a name and a prefix of its own, under which its nodes store leases and annotations.
		pairs = append(pairs, `"routed"`, "name", "/run/routed", "/run/"+p.Name, `"cnikit.io"`, "name")
		pairs = append(pairs, "cnikit.io/Addresses", p.Name+"/Addresses")
	case "secondary-network":
		pairs = append(pairs, "9656", strconv.Itoa(p.Port))
	case "extension":
		pairs = append(pairs, "/extensions/ports/", "/extensions/"+p.Name+"/")
		pairs = append(pairs, "datapathextension", strings.ReplaceAll(p.Name, "-", "")) // Cilium allows no hyphen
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
	if p.Kind == "network" { // for "make deploy"
		edit = append(edit, "-tool", cnikit+"/examples/bridge-vxlan/kubectl-cnikit")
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
