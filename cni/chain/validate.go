package chain

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/confdir"
	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/internal/ordered"
)

// maxProblems limits the report for one file.
const maxProblems = 1000

// Problem is a finding of [Runner.Validate].
type Problem struct {
	File         string
	Line, Column int  // from 1, in characters; a missing key is reported at its object
	Warning      bool // the network can work in spite of it
	Err          error
}

// String returns the problem in the format of compilers, "file:line:column: error: text".
func (p Problem) String() string {
	severity := "error"
	if p.Warning {
		severity = "warning"
	}
	return fmt.Sprintf("%s:%d:%d: %s: %v", p.File, p.Line, p.Column, severity, p.Err)
}

// Validate returns the problems of the configuration file at path and of its drop-ins, sorted by file and position:
// every fault for which [Load] would refuse it, and warnings about keys without effect and about another file with the
// same network name. The report for a file ends at a syntax error, or after 1000 problems.
//
// If the Runner has a Path or an Executor, Validate also sends VERSION to the plugins and reports those that are
// missing or lack a common version. It does not write files, and does not check the keys that only plugins read.
func (r Runner) Validate(ctx context.Context, path string) []Problem {
	file := openSource(path)
	if file.object == nil {
		return file.problems()
	}

	l := file.list(file.object)
	var entries []parser // one for each of l.Plugins
	for i := range l.Plugins {
		entries = append(entries, file.entry(i))
	}
	if l.single() {
		entries[0] = file.parser
	}

	dropIns := file.checkSiblingFiles(l)
	for _, d := range dropIns {
		if d.object != nil {
			l.Plugins = append(l.Plugins, d.plugin(d.object))
			entries = append(entries, d.parser)
		}
	}
	if l.source.Get("plugins") == nil && len(dropIns) == 0 {
		file.check(l.checkComplete(), "loadOnlyInlinedPlugins")
	}

	if r.Executor != nil || len(r.Path) > 0 {
		r.run(l, l.call()).checkInstalled(ctx, entries)
		file.check(ctx.Err())
	}

	problems := file.problems()
	for _, d := range dropIns {
		problems = append(problems, d.problems()...)
	}
	return problems
}

// checkInstalled asks the plugins for their versions, and records faults at their entries.
func (x run) checkInstalled(ctx context.Context, entries []parser) {
	if len(x.list.CNIVersions) == 0 { // already reported
		x.list.CNIVersions = cni.SupportedVersions()
	}

	left := x.list.CNIVersions
	for i, plugin := range x.list.Plugins {
		if plugin.Type == "" {
			continue
		}

		versions, err := x.askVersions(ctx, plugin.Type)
		switch {
		case errors.Is(err, cni.ErrPluginNotFound):
			entries[i].check(err, "type")
		case err != nil:
			entries[i].warn(fmt.Errorf("plugin %s does not answer VERSION: %w", plugin.Type, err), "type")
		default:
			if left, err = narrow(left, versions); err != nil {
				entries[i].check(fmt.Errorf("plugin %s %w", plugin.Type, err), "type")
			}
		}

		for _, name := range plugin.delegates() {
			if versions, err = x.askVersions(ctx, name); err == nil {
				_, err = narrow(left, versions)
			}
			if err != nil {
				entries[i].warn(fmt.Errorf("delegate %s is unusable unless %s has it built in: %w", name, plugin.Type, err),
					"ipam", "type")
			}
		}
	}
}

// source is a file that is being validated.
type source struct {
	parser
	file    string
	text    []byte
	outline document.Node
	object  ordered.Object // nil if the file is not a JSON object
}

func openSource(path string) source {
	s := source{parser: newParser(), file: path}
	var err error
	if s.text, err = confdir.ReadDropIn(path); !s.check(err) {
		return s
	}

	if value, err := document.Parse(s.text); s.check(err) {
		s.outline = document.Outline(s.text)
		s.object, err = parseObject(value)
		s.check(err)
	}
	return s
}

// checkSiblingFiles warns about other files with the name of the network, and opens its drop-ins.
func (s source) checkSiblingFiles(l *List) (dropIns []source) {
	if l.Name == "" {
		return nil
	}

	others, _ := configFiles(filepath.Dir(s.file), ".conflist", ".conf", ".json") // Load does not need the listing
	for _, other := range others {
		data, _ := document.ReadFile(other, maxConfig)
		if name, _ := networkName(data); name == l.Name && other != filepath.Clean(s.file) {
			s.warn(&cni.FieldError{
				Key: "name", Value: name, Reason: "is also the network name in " + other, Fix: "give each network its own name",
			}, "name")
		}
	}

	files, err := l.dropInFiles(s.file)
	s.check(err, "name")
	for _, file := range files {
		dropIns = append(dropIns, openSource(file))
	}
	return dropIns
}

// problems returns the faults and duplicate keys with their positions. If there are too many, it omits warnings first.
func (s source) problems() (problems []Problem) {
	add := func(within document.Node, f fault) {
		if len(problems) == maxProblems {
			return
		}

		at := document.PlaceOf(s.text, within.Find(f.path...).Offset)
		if syntax := (*document.SyntaxError)(nil); s.object == nil && errors.As(f.err, &syntax) {
			at, f.err = syntax.Place, syntax.Err
		}
		problems = append(problems, Problem{File: s.file, Line: at.Line, Column: at.Column, Warning: f.warning, Err: f.err})
	}

	s.outline.EachRepeated(func(n document.Node) { add(n, fault{err: givenTwice(document.Short(n.Key), n.Value)}) })
	for _, warning := range []bool{false, true} {
		for _, f := range *s.faults {
			if f.warning == warning {
				add(s.outline, f)
			}
		}
	}

	slices.SortStableFunc(problems, func(a, b Problem) int { return cmp.Or(a.Line-b.Line, a.Column-b.Column) })
	return problems
}
