package nodeagent

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/reconcile"
)

const inheritedFlags = `

It has the flags of run. Without -node it takes the flags of the running agent first, if
one answers; a given flag then replaces the agent's value, or adds to its list.`

// withAgentFlags puts the flags of the running agent before the arguments, unless they have -node.
func (c command) withAgentFlags(ctx context.Context, args []string, env environment) []string {
	var o options
	f := c.flagSet(&o, env)
	if f.Parse(args) != nil {
		return args // parse reports the error
	}
	if o.noteGiven(f); o.given["node"] {
		return args
	}
	v, err := o.askAgent(ctx)
	if err != nil {
		fmt.Fprintf(env.stderr, "%s: using only the given flags, because %v\n", programName, err)
		return args
	}
	if v.Pod != "" && v.Pod != env.getenv("POD_NAME") {
		fmt.Fprintf(env.stderr, "%s: the agent's flags have the paths of its pod %s; run this there, or give -kubeconfig, and -conf-dir, -bin-dir and -conflist-template where the host's differ\n", programName, word(v.Pod))
	}
	return slices.Concat([]string{"-node=" + v.Node}, v.Flags, args)
}

func (o *options) noteGiven(f *flag.FlagSet) {
	o.given = map[string]bool{}
	f.Visit(func(f *flag.Flag) { o.given[f.Name] = true })
}

func planCommand() command {
	run := runCommand()
	return command{
		name:  "plan",
		usage: "[flags]",
		about: "print the changes that run would make on this node, without making them",
		text: `
Reads the nodes once, compares them with this host, and prints a line for each thing that
run would create (+), change (~) or delete (-). It works beside a running agent, so
"plan -mtu 1400" shows the effect of a flag before a roll-out.` + inheritedFlags,
		inherits: true, flags: run.flags, checks: run.checks,
		run: func(ctx context.Context, o options, env environment) error {
			if err := cmp.Or(checkPrivileges(), o.checkExecutables()); err != nil {
				return err
			}
			a, err := newDryAgent(o)
			if err != nil {
				return err
			}
			defer a.backend.Close() //nolint:errcheck // nothing was written
			plan, err := a.plan(ctx)
			if err != nil {
				return err
			}
			return a.printPlan(plan, env)
		},
	}
}

func newDryAgent(o options) (*agent, error) {
	o.dry = true
	return newAgent(o, slog.New(slog.DiscardHandler))
}

// plan fills the targets of a dry agent, and compares them with the host.
func (a *agent) plan(ctx context.Context) (reconcile.Plan, error) {
	if err := a.prepare(ctx); err != nil {
		return reconcile.Plan{}, err
	}
	loading, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	if err := a.network.Load(loading); err != nil {
		return reconcile.Plan{}, cmp.Or(errors.Join(a.trouble...), err)
	}
	a.lookAround()
	t, _ := a.tracker.Summary()
	if t.Self == nil {
		reason, _ := a.homeless(t)
		return reconcile.Plan{}, errors.New(reason)
	}
	a.wantNetwork(t)
	for _, h := range a.hooks {
		if h.plan != nil {
			if err := h.plan(loading); err != nil {
				a.trouble = append(a.trouble, fmt.Errorf("%s is not planned: %w", h.name, err))
			}
		}
	}
	return a.engine.Plan(ctx)
}

func (a *agent) printPlan(plan reconcile.Plan, env environment) error {
	t, _ := a.tracker.Summary()
	for _, p := range t.Problems {
		fmt.Fprintln(env.stdout, "problem:", oneLine(p.String()))
	}
	changes, errs := 0, append(a.trouble, a.backend.Obstacles())
	for _, target := range plan.Targets {
		for i, c := range target.Changes {
			lines := []string{c.Text}
			if target.Name == a.conflist.Name() && c.Op == reconcile.Modify {
				lines = append(lines, a.conflistChanges()...)
			}
			for n, line := range lines {
				lines[n] = oneLine(line)
			}
			target.Changes[i].Key, target.Changes[i].Text = oneLine(c.Key), strings.Join(lines, "\n      ")
		}
		if changes += len(target.Changes); len(target.Changes) > 0 {
			fmt.Fprint(env.stdout, target)
		}
	}
	if reason := cmp.Or(a.unfit, a.flaw); reason != "" {
		errs = append(errs, errors.New(reason))
	}
	if err := errors.Join(append(errs, unobserved(plan))...); err != nil {
		return err
	}
	if changes > 0 {
		return findings(fmt.Sprintf("changes: %d", changes))
	}
	fmt.Fprintln(env.stdout, "nothing to do")
	return nil
}

// conflistChanges returns a line for each key that differs between the present and the desired conflist.
func (a *agent) conflistChanges() (lines []string) {
	present, unread := readConflist(a.opts.conflistPath())
	desired, err := a.opts.renderServed(a.madeFor, a.mtu)
	if unread != nil || err != nil {
		return causes(unread) // printPlan reports err
	}
	before, after := leaves{}, leaves{}
	before.add("", present.text)
	after.add("", a.speakAll(desired))
	both := maps.Clone(before)
	maps.Copy(both, after)
	for _, path := range slices.Sorted(maps.Keys(both)) {
		if before[path] != after[path] {
			lines = append(lines, fmt.Sprintf("%s: %s => %s", path, cmp.Or(before[path], "absent"), cmp.Or(after[path], "absent")))
		}
	}
	if len(lines) == 0 {
		return []string{"all keys keep their values"}
	}
	return lines
}

// leaves has the innermost values of a JSON document by their paths, such as .plugins[0].mtu.
type leaves map[string]string

func (l leaves) add(path string, value []byte) {
	var object map[string]json.RawMessage
	var array []json.RawMessage
	switch {
	case json.Unmarshal(value, &object) == nil && len(object) > 0:
		for key, inner := range object {
			l.add(path+"."+key, inner)
		}
	case json.Unmarshal(value, &array) == nil && len(array) > 0:
		for i, inner := range array {
			l.add(fmt.Sprintf("%s[%d]", path, i), inner)
		}
	default:
		l[path] = string(value)
	}
}

// unobserved returns the errors of the targets that could not be read.
func unobserved(plan reconcile.Plan) (err error) {
	for _, t := range plan.Targets {
		if t.Err != nil {
			err = errors.Join(err, fmt.Errorf("%s: %w", t.Name, t.Err))
		}
	}
	return err
}
