// Command figures runs the benchmarks behind docs/reference/benchmarks.md, and rewrites the tables of that page.
// Run it as root on an idle machine, with "make figures".
//
// The output of the benchmarks stays in internal/tools/figures/output.txt, and a test compares the page with that file.
// After a change of a table, -replay writes the page from the file without a new run.
// With -only it repeats the benchmarks of some tables, on the same machine, and appends their output to the file.
// Module internal/tools/charts then draws the charts from the page.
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
	"slices"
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
	only := flag.String("only", "", "measure only these `tables`, such as plugins,agent; the page's comments name them")
	flag.Parse()

	if err := run(*quick, *replay, *only); err != nil {
		fmt.Fprintln(os.Stderr, "figures:", err)
		os.Exit(1)
	}
}

// run runs the benchmarks and rewrites the page's tables. With replay, it uses the saved output of the last run.
func run(quick, replay bool, only string) error {
	if _, err := os.Stat(pageFile); err != nil {
		return fmt.Errorf("%w; run the program in the root of the repository", err)
	}

	if !replay {
		if err := runBenchmarks(quick, only); err != nil {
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

// runBenchmarks runs the benchmarks one after the other, and saves their output. It continues after a failure, so
// that the rest is not lost.
func runBenchmarks(quick bool, only string) error {
	chosen, err := chooseTables(tables(), only)
	if err != nil {
		return err
	}
	if os.Geteuid() != 0 {
		return errors.New("the benchmarks need network namespaces and eBPF; run the program as root")
	}

	mode := os.O_TRUNC
	if only != "" {
		mode = os.O_APPEND
	}
	file, err := os.OpenFile(outputFile, os.O_WRONLY|os.O_CREATE|mode, 0o644)
	if err != nil {
		return err
	}

	out := io.MultiWriter(file, os.Stdout)
	if only == "" {
		describeMachine(out)
	}
	if quick {
		fmt.Fprintln(out, "quick: true")
	}

	var failures []error
	for _, t := range chosen {
		if only != "" {
			fmt.Fprintf(out, "\nrepeated %s: %s\n", t.name, time.Now().Format(time.DateOnly))
		}
		for _, b := range t.benchmarks {
			if quick {
				b.count = 1
			}
			if err := b.run(out); err != nil {
				failures = append(failures, fmt.Errorf("%s: %w; repeat it with -only %q", b, err, t.name))
			}
		}
	}

	return errors.Join(append(failures, file.Close())...)
}

// chooseTables returns the tables that a comma-separated list names, or all for an empty list.
func chooseTables(all []table, list string) ([]table, error) {
	if list == "" {
		return all, nil
	}

	var chosen []table
	for name := range strings.SplitSeq(list, ",") {
		i := slices.IndexFunc(all, func(t table) bool { return t.name == name && len(t.benchmarks) > 0 })
		if i < 0 {
			return nil, fmt.Errorf("no measured table is named %q; see the comments in %s", name, pageFile)
		}
		chosen = append(chosen, all[i])
	}
	return chosen, nil
}

// describeMachine writes configuration lines of Go's format for benchmarks. The go command adds the processor.
func describeMachine(out io.Writer) {
	release, _ := os.ReadFile("/proc/sys/kernel/osrelease")
	version, _, _ := strings.Cut(strings.TrimSpace(string(release)), "-")
	fmt.Fprintf(out, "date: %s\nkernel: %s\ngo: %s\ncores: %d\n",
		time.Now().Format(time.DateOnly), cmp.Or(version, "unknown"), runtime.Version(), runtime.NumCPU())
}

// benchmark is one call of "go test".
type benchmark struct {
	dir     string // of the package
	pattern string
	count   int // iterations, for -benchtime
}

// String returns the command for a shell.
func (b benchmark) String() string {
	return fmt.Sprintf("go test -C %s -run '^$' -bench '%s' -benchtime %dx", b.dir, b.pattern, b.count)
}

func (b benchmark) run(out io.Writer) error {
	fmt.Fprintf(out, "\n$ %s\n", b)

	cmd := exec.Command("go", "test", "-C", b.dir, "-run", "^$", "-bench", b.pattern,
		"-benchtime", fmt.Sprintf("%dx", b.count))
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
	cmd.Stdout, cmd.Stderr = out, os.Stderr
	return cmd.Run()
}
