package main

import (
	"bytes"
	"crypto/sha256"
	"debug/buildinfo"
	"fmt"
	"maps"
	"os"
	"runtime/debug"
	"slices"
	"strings"

	cdx "github.com/CycloneDX/cyclonedx-go"
)

// sbom returns a CycloneDX document with each program, and the modules that the linker recorded in it. The document
// omits the optional time and serial number, which would differ between runs.
func (j *job) sbom() ([]byte, error) {
	release := library(module, j.version)
	release.Type = cdx.ComponentTypeApplication
	release.Licenses = &cdx.Licenses{{License: &cdx.License{ID: "Apache-2.0"}}}
	release.Pedigree = &cdx.Pedigree{Commits: &[]cdx.Commit{{UID: j.commit}}}

	components := map[string]cdx.Component{}
	var programs []string
	var graph []cdx.Dependency
	for _, e := range j.executables() {
		program, libraries, err := describeProgram(e)
		if err != nil {
			return nil, err
		}

		var linked []string
		for _, l := range libraries {
			components[l.BOMRef] = l
			linked = append(linked, l.BOMRef)
		}
		components[program.BOMRef] = program
		programs = append(programs, program.BOMRef)
		graph = append(graph, cdx.Dependency{Ref: program.BOMRef, Dependencies: &linked})
	}

	graph = append(graph, cdx.Dependency{Ref: release.BOMRef, Dependencies: &programs})
	sorted := slices.SortedFunc(maps.Values(components),
		func(a, b cdx.Component) int { return strings.Compare(a.BOMRef, b.BOMRef) })

	bom := cdx.NewBOM()
	bom.Metadata = &cdx.Metadata{Component: &release}
	bom.Components = &sorted
	bom.Dependencies = &graph

	var document bytes.Buffer
	err := cdx.NewBOMEncoder(&document, cdx.BOMFileFormatJSON).SetPretty(true).EncodeVersion(bom, cdx.SpecVersion1_6)
	return document.Bytes(), err
}

// describeProgram returns a program and its modules, which include the standard library.
func describeProgram(e executable) (cdx.Component, []cdx.Component, error) {
	content, err := os.ReadFile(e.file())
	if err != nil {
		return cdx.Component{}, nil, err
	}
	info, err := buildinfo.Read(bytes.NewReader(content))
	if err != nil {
		return cdx.Component{}, nil, fmt.Errorf("read %s: %w", e.file(), err)
	}

	program := cdx.Component{
		BOMRef: e.platform.String() + "/" + e.name(), Type: cdx.ComponentTypeApplication,
		Name: e.name(), Version: info.Main.Version,
		Hashes: &[]cdx.Hash{{Algorithm: cdx.HashAlgoSHA256, Value: fmt.Sprintf("%x", sha256.Sum256(content))}},
	}

	libraries := []cdx.Component{library("stdlib", strings.TrimPrefix(info.GoVersion, "go"))}
	for _, m := range info.Deps {
		libraries = append(libraries, libraryOf(m))
	}
	return program, libraries, nil
}

// libraryOf returns the module whose code was linked. It follows a replace directive, unless that names a directory,
// which has no module path or version of its own.
func libraryOf(m *debug.Module) cdx.Component {
	if m.Replace != nil && m.Replace.Sum != "" {
		m = m.Replace
	}
	return library(m.Path, m.Version)
}

func library(name, version string) cdx.Component {
	url := "pkg:golang/" + name + "@" + strings.ReplaceAll(version, "+", "%2B")
	return cdx.Component{BOMRef: url, Type: cdx.ComponentTypeLibrary, Name: name, Version: version, PackageURL: url}
}
