package install

import (
	"bytes"
	"errors"
	"fmt"
	"regexp"
	"text/template"
	"text/template/parse"

	"github.com/cnikit/cnikit/internal/ordered"
)

// These limits keep a template's mistake from exhausting the agent. text/template has none of its own.
const (
	maxTemplate = 1 << 20  // bytes of a template file, and of its result
	maxSteps    = 100_000  // texts, actions and rounds of loops
	maxStrings  = 16 << 20 // bytes that pass through functions such as printf
)

var errLimit = errors.New("exceeds the limit")

// A budget collects the result of one execution of a template, and ends it at the limits.
type budget struct {
	result         bytes.Buffer
	steps, strings int
}

// markSteps puts an empty text around each node, so that even a loop that prints nothing calls [budget.Write].
func markSteps(list *parse.ListNode) {
	if list == nil {
		return
	}

	step := &parse.TextNode{NodeType: parse.NodeText}
	marked := []parse.Node{step}
	for _, node := range list.Nodes {
		marked = append(marked, node, step)

		var branch parse.BranchNode
		switch node := node.(type) {
		case *parse.IfNode:
			branch = node.BranchNode
		case *parse.RangeNode:
			branch = node.BranchNode
		case *parse.WithNode:
			branch = node.BranchNode
		}
		markSteps(branch.List)
		markSteps(branch.ElseList)
	}
	list.Nodes = marked
}

// Write implements [io.Writer]. An empty text counts as a step.
func (b *budget) Write(text []byte) (int, error) {
	if len(text) == 0 {
		b.steps++
	}

	switch {
	case b.steps >= maxSteps:
		return 0, fmt.Errorf("%w of %d steps", errLimit, maxSteps)
	case b.result.Len()+len(text) > maxTemplate:
		return 0, fmt.Errorf("%w of %d MiB for its result", errLimit, maxTemplate>>20)
	}
	return b.result.Write(text)
}

// funcs returns json, and replaces the built-in functions that make strings: a short loop could double one each round.
func (b *budget) funcs() template.FuncMap {
	funcs := template.FuncMap{"json": b.json, "printf": b.printf}
	for name, builtin := range map[string]func(...any) string{
		"print": fmt.Sprint, "println": fmt.Sprintln,
		"html": template.HTMLEscaper, "js": template.JSEscaper, "urlquery": template.URLQueryEscaper,
	} {
		funcs[name] = func(args ...any) (string, error) {
			if err := b.spend(args...); err != nil {
				return "", err
			}
			return builtin(args...), nil
		}
	}
	return funcs
}

func (b *budget) json(value any) (string, error) {
	if err := b.spend(value); err != nil {
		return "", err
	}
	text, err := ordered.Marshal(value)
	return string(text), err
}

// printf assumes the worst of each verb: it may repeat any argument, and pad it as far as package fmt allows.
func (b *budget) printf(format string, args ...any) (string, error) {
	if err := b.spend(append(args, format)...); err != nil {
		return "", err
	}

	wide := regexp.MustCompile(`\*|\d{3}`)
	for _, verb := range regexp.MustCompile(`%[^a-zA-Z%]*`).FindAllString(format, -1) {
		if wide.MatchString(verb) {
			b.strings += 1e6
		}
		if err := b.spend(args...); err != nil {
			return "", err
		}
	}

	text := fmt.Sprintf(format, args...)
	return text, b.spend(text)
}

// spend counts the printed size of values.
func (b *budget) spend(values ...any) error {
	for _, value := range values {
		b.strings += len(fmt.Sprint(value)) + 1
		if b.strings > maxStrings {
			return fmt.Errorf("%w of %d MiB for its strings", errLimit, maxStrings>>20)
		}
	}
	return nil
}
