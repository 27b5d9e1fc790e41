// Command figures runs the benchmarks behind docs/reference/benchmarks.md, and rewrites the tables of that page.
// Run it as root on an idle machine, with "make figures".
//
// The output of the benchmarks stays in internal/tools/figures/output.txt, and a test compares the page with that file.
// After a change of a table, -replay writes the page from the file without a new run.
package main

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"time"
)

// The paths are relative to the root of the module.
const (
	pageFile   = "docs/reference/benchmarks.md"
	outputFile = "internal/tools/figures/output.txt"
)

func main() {
	quick := flag.Bool("quick", false, "run each benchmark once, to try the program; the figures are useless")
	replay := flag.Bool("replay", false, "write the page from "+outputFile+", without a run")
	flag.Parse()
	if err := run(*quick, *replay); err != nil {
		fmt.Fprintln(os.Stderr, "figures:", err)
		os.Exit(1)
	}
}

func run(quick, replay bool) error {
	if _, err := os.Stat(pageFile); err != nil {
		return fmt.Errorf("%w; run the program in the root of the repository", err)
	}
	if !replay {
		if err := record(quick); err != nil {
			return err
		}
	}
	output, err := os.ReadFile(outputFile)
	if err != nil {
		return err
	}
	page, err := os.ReadFile(pageFile)
	if err != nil {
		return err
	}
	text, err := rewrite(string(page), tables(), parse(string(output)))
	if err != nil {
		return err
	}
	return os.WriteFile(pageFile, []byte(text), 0o644)
}

// record runs the benchmarks one after the other. It continues after a failure, so that the rest is not lost.
func record(quick bool) error {
	if os.Geteuid() != 0 {
		return errors.New("the benchmarks need network namespaces and eBPF; run the program as root")
	}
	file, err := os.Create(outputFile)
	if err != nil {
		return err
	}
	out := io.MultiWriter(file, os.Stdout)
	describeMachine(out, quick)
	var failures []error
	for _, t := range tables() {
		for _, b := range t.benchmarks {
			if quick {
				b.count = 1
			}
			if err := b.run(out); err != nil {
				failures = append(failures, fmt.Errorf("%s: %w; append the output of a repetition to %s, and use -replay",
					b, err, outputFile))
			}
		}
	}
	return errors.Join(append(failures, file.Close())...)
}

// describeMachine writes configuration lines of Go's format for benchmarks. The go command adds the processor.
func describeMachine(out io.Writer, quick bool) {
	release, _ := os.ReadFile("/proc/sys/kernel/osrelease")
	version, _, _ := strings.Cut(strings.TrimSpace(string(release)), "-")
	fmt.Fprintf(out, "date: %s\nkernel: %s\ngo: %s\ncores: %d\nquick: %t\n",
		time.Now().Format(time.DateOnly), cmp.Or(version, "unknown"), runtime.Version(), runtime.NumCPU(), quick)
}

// benchmark is one call of "go test".
type benchmark struct {
	dir     string // of the package
	pattern string
	count   int
}

// String returns the command for a shell.
func (b benchmark) String() string {
	return fmt.Sprintf("go test -C %s -run '^$' -bench '%s' -benchtime %dx", b.dir, b.pattern, b.count)
}

func (b benchmark) run(out io.Writer) error {
	fmt.Fprintf(out, "\n$ %s\n", b)
	cmd := exec.Command("go", "test", "-C", b.dir, "-run", "^$", "-bench", b.pattern,
		"-benchtime", fmt.Sprintf("%dx", b.count))
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0", "GOTOOLCHAIN=auto") // internal/test/interop may need a newer Go
	cmd.Stdout, cmd.Stderr = out, os.Stderr
	return cmd.Run()
}
