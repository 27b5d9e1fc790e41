package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/wait"
)

// examine runs the cases and writes the reports.
func (o *options) examine(ctx context.Context, t *target, stdout, stderr io.Writer) (int, error) {
	out, err := o.open(stdout)
	if err != nil {
		return exitUnable, err
	}
	defer out.close()

	if err := hideMachine(t.Dirs, t.neededPaths()); err != nil {
		return exitUnable, err
	}
	if err := t.checkKernel(); err != nil {
		return exitUnable, err
	}
	if err := t.linkExecutables(); err != nil {
		return exitUnable, err
	}
	defer t.close()

	o.announce(t, stderr)
	if err := completePath(); err != nil {
		return exitUnable, err
	}

	progress := newProgress(stderr, isTerminal(stderr) && !o.plain)
	report, err := progress.runWith(ctx, func() (*cnitest.Report, error) {
		return cnitest.Examine(ctx, t.Target, o.kitOptions(progress))
	})
	if report == nil {
		return exitUnable, err
	}
	return o.conclude(report, err, out)
}

// conclude writes the reports and returns the exit status.
func (o *options) conclude(report *cnitest.Report, interrupted error, out *outputs) (int, error) {
	if len(report.Outcomes) == 0 && interrupted == nil {
		return exitUnable, errors.New("-run and -skip exclude every case of this profile; see cnisanity -list")
	}

	if n := countBlocked(report); n > len(report.Outcomes)/3 {
		report.Notes = append(report.Notes,
			fmt.Sprintf("%d cases were skipped, because ADD does not work with this configuration: fix that first, "+
				"or pass another configuration with -conf", n))
	}

	err := out.write(report, o)
	switch {
	case err != nil:
		return exitUnable, err
	case interrupted != nil:
		return exitUnable, fmt.Errorf("interrupted after %d cases: %w", len(report.Outcomes), interrupted)
	}

	switch report.Verdict() {
	case cnitest.Broken:
		return exitBroken, nil
	case cnitest.FailedToRun, cnitest.Skipped:
		return exitUnable, nil
	default:
		return exitKept, nil
	}
}

// countBlocked returns the number of cases that were skipped because ADD does not work.
func countBlocked(report *cnitest.Report) int {
	n := 0
	for _, outcome := range report.Outcomes {
		if outcome.Verdict == cnitest.Skipped && outcome.FailedCall == report.Plugin+" ADD" {
			n++
		}
	}
	return n
}

func (o *options) announce(t *target, stderr io.Writer) {
	if unprivileged() {
		fmt.Fprintln(stderr,
			"not running as root: testing the plugin in a user namespace, and skipping cases that need more privileges")
	}
	if o.conf == "" && o.verbose {
		fmt.Fprintf(stderr, "configuration: %s\n", t.Config)
	}
}

// completePath adds the directories of system programs to PATH, because an ordinary
// user's PATH may lack them: plugins execute iptables and others.
func completePath() error {
	path := os.Getenv("PATH")
	for _, dir := range []string{"/usr/local/sbin", "/usr/sbin", "/sbin"} {
		if !strings.Contains(":"+path+":", ":"+dir+":") {
			path += ":" + dir
		}
	}
	return os.Setenv("PATH", path)
}

// checkKernel returns an error if the kernel lacks a feature that a well-known plugin
// needs.
func (t *target) checkKernel() error {
	kinds := map[string][]string{
		"bridge": {"bridge"}, "cnikit-bridge": {"bridge"}, "cnikit-portmap-bridge": {"bridge"},
		"macvlan": {"macvlan"}, "ipvlan": {"ipvlan"}, "vlan": {"vlan"}, "dummy": {"dummy"}, "vrf": {"vrf"},
		"bandwidth": {"ifb"}, "cnikit-bandwidth": {"ifb"},
	}

	err := cnitest.Supports(append([]string{"veth"}, kinds[t.Plugin]...)...)
	if err != nil {
		return fmt.Errorf("the kernel lacks a feature that is needed to examine a plugin of type %s: %w", t.Plugin, err)
	}
	return nil
}

// outputs are the destinations of the reports. They are opened before the run,
// so that a file that cannot be written is reported at once.
type outputs struct {
	text, json, junit io.Writer // nil: not requested
	files             []*os.File
}

// open creates the report files. The text report goes to stdout, unless -json or -junit takes its place there.
func (o *options) open(stdout io.Writer) (*outputs, error) {
	out := &outputs{}
	for _, wanted := range []struct {
		name   string
		writer *io.Writer
	}{{o.json, &out.json}, {o.junit, &out.junit}} {
		switch wanted.name {
		case "":
		case "-":
			*wanted.writer = stdout
		default:
			file, err := os.Create(wanted.name)
			if err != nil {
				out.close()
				return nil, fmt.Errorf("open report: %w", err)
			}
			out.files = append(out.files, file)
			*wanted.writer = file
		}
	}

	if o.json != "-" && o.junit != "-" {
		out.text = stdout
	}
	return out, nil
}

func (out *outputs) close() {
	for _, file := range out.files {
		_ = file.Close()
	}
	out.files = nil
}

// write writes the report in each requested format, and closes the files.
func (out *outputs) write(r *cnitest.Report, o *options) error {
	var errs []error
	if out.text != nil {
		color := !o.plain && os.Getenv("NO_COLOR") == "" && isTerminal(out.text)
		textOptions := cnitest.TextOptions{Color: color, Verbose: o.verbose, Command: o.rerunCommand()}
		errs = append(errs, r.WriteText(out.text, textOptions))
	}
	if out.json != nil {
		errs = append(errs, r.WriteJSON(out.json))
	}
	if out.junit != nil {
		errs = append(errs, r.WriteJUnit(out.junit))
	}

	for _, file := range out.files {
		errs = append(errs, file.Close())
	}
	out.files = nil
	return errors.Join(errs...)
}

// rerunCommand returns the command line without the options for cases and outputs.
func (o *options) rerunCommand() string {
	words := []string{"cnisanity", "-plugin", o.plugin}
	for _, f := range []struct{ name, value string }{
		{"-type", o.typ}, {"-conf", o.conf}, {"-profile", o.profile}, {"-path", o.path.String()}, {"-dir", o.dirs.String()},
		{"-share", o.share.String()}, {"-setup", o.setup}, {"-args", o.args}, {"-capabilities", o.capabilities},
	} {
		if f.value != "" {
			words = append(words, f.name, f.value)
		}
	}
	if o.timeout != cnitest.DefaultTimeout {
		words = append(words, "-timeout", o.timeout.String())
	}
	if o.single {
		words = append(words, "-single")
	}
	if o.strict {
		words = append(words, "-strict")
	}

	for i, word := range words {
		words[i] = shellQuote(word)
	}
	return strings.Join(words, " ")
}

func shellQuote(word string) string {
	plain := func(r rune) bool {
		letter := (r >= 'a' && r <= 'z') || (r >= 'A' && r <= 'Z')
		digit := r >= '0' && r <= '9'
		return letter || digit || strings.ContainsRune("-_./:=,+@%", r)
	}
	if word != "" && strings.IndexFunc(word, func(r rune) bool { return !plain(r) }) < 0 {
		return word
	}
	return "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
}

func isTerminal(w io.Writer) bool {
	file, ok := w.(*os.File)
	if !ok {
		return false
	}
	info, err := file.Stat()
	return err == nil && info.Mode()&os.ModeCharDevice != 0 && os.Getenv("TERM") != "dumb"
}

// progress shows the progress of a run: on a terminal in one line that is
// overwritten, otherwise in a new line every few seconds. The kit writes a line before
// each case.
type progress struct {
	out       io.Writer
	overwrite bool // overwrite one line instead of adding lines
	every     time.Duration

	mu    sync.Mutex
	line  string
	since time.Time // start of the running case
}

func newProgress(out io.Writer, moving bool) *progress {
	p := &progress{out: out, overwrite: moving, every: 10 * time.Second}
	if moving {
		p.every = time.Second
	}
	return p
}

// Write implements [io.Writer].
func (p *progress) Write(line []byte) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.line, p.since = strings.TrimSpace(string(line)), time.Now()
	if p.overwrite {
		p.show("")
	}
	return len(line), nil
}

// show overwrites the line, or writes a new one.
func (p *progress) show(more string) {
	if p.overwrite {
		fmt.Fprintf(p.out, "\r\x1b[K%s%s", p.line, more)
	} else {
		fmt.Fprintf(p.out, "%s%s\n", p.line, more)
	}
}

// runWith shows progress during work, and removes it afterwards.
func (p *progress) runWith(ctx context.Context, work func() (*cnitest.Report, error)) (*cnitest.Report, error) {
	ctx, cancel := context.WithCancel(ctx)
	var shown sync.WaitGroup
	shown.Go(func() { p.watch(ctx) })

	report, err := work()
	cancel()
	shown.Wait()

	if p.overwrite {
		fmt.Fprint(p.out, "\r\x1b[K")
	}
	return report, err
}

// watch reports a case that takes long.
func (p *progress) watch(ctx context.Context) {
	for wait.Sleep(ctx, p.every) {
		p.mu.Lock()
		if took := time.Since(p.since); p.line != "" && took >= 2*time.Second {
			p.show(fmt.Sprintf(" (%ds)", int(took.Seconds())))
		} else if p.line != "" {
			p.show("")
		}
		p.mu.Unlock()
	}
}
