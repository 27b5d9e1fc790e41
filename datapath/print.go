package datapath

import (
	"bytes"
	"fmt"
	"io"
	"strconv"
	"strings"
	"text/tabwriter"
	"unicode"
	"unicode/utf8"
)

// String returns a readable table for each entrypoint: the hooks in the order in which they run, their composition with
// the reason, and the effect of their verdicts. Below it are the rules for the whole entrypoint.
func (p *Plan) String() string {
	var b bytes.Buffer
	if len(p.entrypoints) == 0 {
		b.WriteString("no hooks: the collection stays as it is\n")
	}

	for i, e := range p.entrypoints {
		if i > 0 {
			b.WriteByte('\n')
		}
		fmt.Fprintf(&b, "%s (%s)\n", printable(e.key), e.typ.name)
		e.printSteps(&b)
		e.printRules(&b)
	}

	for _, c := range p.ignored {
		fmt.Fprintf(&b, "\nignored at %s: %s: no %s hook of that name exists",
			printable(c.Entrypoint), printable(c.String()), c.Kind)
	}
	if len(p.ignored) > 0 {
		b.WriteByte('\n')
	}
	return b.String()
}

// printSteps prints a table row for each hook and the original, in the order in which they run.
func (e *entrypoint) printSteps(to io.Writer) {
	var b bytes.Buffer
	w := tabwriter.NewWriter(&b, 0, 0, 2, ' ', 0)
	for _, p := range e.parts() {
		h := p.hook
		if h == nil && e.role == takesVerdict {
			continue
		}
		if h == nil {
			fmt.Fprintf(w, "  original\t%s\t%s\t%s\t\n", e.main.Name, describeComposition(p), p.why)
			continue
		}
		fmt.Fprintf(w, "  %s\t%s\t%s\t%s\t%s\n",
			h.Kind, printable(h.ID()), describeComposition(p), e.explainComposition(h), e.describeVerdicts(h))
	}
	_ = w.Flush() // writing to a buffer cannot fail

	for line := range strings.Lines(b.String()) {
		fmt.Fprintln(to, strings.TrimRight(line, " \n"))
	}
}

// printable quotes a text that would break a line or a column, or that is not valid in BTF.
func printable(text string) string {
	if utf8.ValidString(text) && !strings.ContainsFunc(text, func(r rune) bool { return !unicode.IsPrint(r) }) {
		return text
	}
	return strconv.Quote(text)
}

// describeComposition says how a part is included in the program.
func describeComposition(p *part) string {
	switch {
	case p.follows:
		return "in place"
	case p.composition == Pasted:
		return "pasted"
	default:
		return p.composition.String() + " " + p.symbol
	}
}

// explainComposition says why a hook has its composition and, for a slot, what it returns while empty.
func (e *entrypoint) explainComposition(h *plannedHook) string {
	if h.composition != Slot {
		return h.why
	}
	return fmt.Sprintf("%s; returns %s while empty", h.why, e.typ.verdict(h.empty))
}

// describeVerdicts describes the effect of a hook's verdicts.
func (e *entrypoint) describeVerdicts(h *plannedHook) string {
	if h.Kind == Observer {
		return "runs always; its verdict is ignored"
	}

	var proceed []string
	for _, v := range h.Proceed {
		proceed = append(proceed, e.typ.verdict(v))
	}
	rule := strings.Join(proceed, " or ")

	switch {
	case h.Kind == Pre:
		return rule + " continues, others end the run"
	case h.AfterTermination:
		return rule + " keeps the verdict, others replace it; also runs after a pre hook ends the run"
	default:
		return rule + " keeps the verdict, others replace it"
	}
}

// printRules prints what applies to the whole entrypoint, such as its verdict range and stack size.
func (e *entrypoint) printRules(w io.Writer) {
	if e.typ.clamp != nil {
		fmt.Fprintf(w, "  verdicts: %s\n", e.typ.clamp)
	}

	if e.frame > 0 {
		fmt.Fprintf(w, "  stack: %d bytes", e.frame)
		if saved := e.shift - e.reservedStack(); saved > 0 {
			fmt.Fprintf(w, ", %d of them to save registers around inlined code", saved)
		}
		fmt.Fprintln(w)
	}

	switch e.role {
	case storesVerdict:
		fmt.Fprintf(w, "  stores its verdict in %s and returns %s\n", e.exitMap(), e.typ.verdict(e.typ.proceed))
	case takesVerdict:
		fmt.Fprintf(w, "  exit handler: begins with the verdict of %s\n", printable(e.name))
	}

	if e.mask != nil {
		fmt.Fprintf(w, "  shared: each interface runs the hooks of its mask\n")
	}
	if e.counters {
		fmt.Fprintf(w, "  counted in %s\n", CountersMap)
	}
}
