package datapath

import (
	"fmt"
	"strconv"
	"strings"
)

// HookError is the reason why a hook, or an entrypoint because of its hooks, cannot be built. [NewPlan] joins all
// errors that it finds.
type HookError struct {
	Entrypoint string
	Owner      string // empty when the entrypoint itself is at fault
	Hook       string // name of the hook
	Reason     string // the broken rule, with the hook or entrypoint as subject: "has no kind"
	Fix        string // how to fix it
}

func (e *HookError) Error() string {
	who := fmt.Sprintf("entrypoint %q", e.Entrypoint)
	if e.Owner != "" || e.Hook != "" {
		who = fmt.Sprintf("hook %q at %s", e.Owner+"/"+e.Hook, who)
	}
	return fmt.Sprintf("%s: %s: %s", who, e.Reason, e.Fix)
}

// CycleError reports hooks of one kind that cannot be ordered, because their constraints contradict each other.
// [NewPlan] returns one CycleError for each group of such hooks.
type CycleError struct {
	Entrypoint  string
	Kind        Kind
	Hooks       []string     // "owner/name" of exactly the hooks in the cycle, sorted
	Constraints []Constraint // exactly the constraints that form the cycle
}

func (e *CycleError) Error() string {
	var hooks, sides, constraints []string
	itself := len(e.Constraints) > 0
	for _, id := range e.Hooks {
		hooks = append(hooks, printable(id))
	}
	for _, c := range e.Constraints {
		sides = append(sides, c.side())
		constraints = append(constraints, strconv.Quote(c.String()))
		itself = itself && c.ofItself()
	}

	what, drop := "have cyclic ordering constraints", "drop at least one of"
	switch {
	case itself:
		what, drop = "is constrained to run "+strings.Join(sides, " and ")+" itself", "drop"
	case len(hooks) == 1:
		what = "cannot come before itself"
	}
	return fmt.Sprintf("order %s hooks of entrypoint %q: %s %s: %s %s",
		e.Kind, e.Entrypoint, strings.Join(hooks, ", "), what, drop, strings.Join(constraints, ", "))
}
