package main

import (
	"context"
	_ "embed"
	"go/version"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// pins lists the dependencies of cnikit's released programs. cnikit's own go.mod names the lowest versions that work,
// which suits a library, but would give a program known vulnerabilities. "make pins" writes the file, because a
// downloaded cnikit lacks the nested module with the original.
//
//go:embed pins.txt
var pins string

// splitPins returns the pins, each as path@version, that a Go such as go1.26.8 can build, and those that need a newer
// one. Requiring the latter would make the go command download a toolchain, or fail where that is turned off.
func splitPins(installed string) (usable, tooNew []string) {
	installed, _, _ = strings.Cut(installed, " ") // experiments may follow
	for line := range strings.Lines(pins) {
		pin, needed, _ := strings.Cut(strings.TrimSpace(line), " ")
		if version.IsValid(installed) && version.Compare(needed, installed) > 0 {
			tooNew = append(tooNew, pin)
		} else {
			usable = append(usable, pin)
		}
	}
	return usable, tooNew
}

// requirePins raises the project's dependencies to the pins, and notes those that stay behind.
func (p *project) requirePins(ctx context.Context, dir string) error {
	installed, err := goCommand(ctx, dir, "env", "GOVERSION")
	if err != nil {
		return err
	}
	usable, tooNew := splitPins(installed)

	edit := []string{"mod", "edit"}
	for _, pin := range usable {
		edit = append(edit, "-require", pin)
	}
	if _, err := goCommand(ctx, dir, edit...); err != nil {
		return err
	}
	if _, err := goCommand(ctx, dir, "mod", "tidy"); err != nil { // drops those that the project does not use
		return err
	}

	goMod, err := os.ReadFile(filepath.Join(dir, "go.mod"))
	if err != nil {
		return err
	}
	words := strings.Fields(string(goMod))
	for _, pin := range tooNew {
		if module, _, _ := strings.Cut(pin, "@"); slices.Contains(words, module) {
			p.HeldBack = append(p.HeldBack, pin)
		}
	}
	return nil
}
