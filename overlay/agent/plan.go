package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

func planCommand(o *options) cli.Command {
	return o.inherit(cli.Command{
		Name: "plan", ReadOnly: true,
		About: "preview the changes that run would make on this node",
		Text: `
Reads the nodes once and prints what run would create (+), change (~) or delete (-) on this
host. It works beside a running agent, so "plan -mtu 1400" previews a flag before a rollout.`,
		Run: func(ctx context.Context, f *cli.Flags) error {
			if err := o.configure(ctx, f, o.validateRun, host.CheckPrivileges, o.checkExecutables); err != nil {
				return err
			}

			a, err := newAgent(ctx, o, dryRun)
			if err != nil {
				return err
			}
			plan, err := a.plan(ctx)
			if err != nil {
				return err
			}

			return a.printPlan(plan, o.stdout)
		},
	}, nil)
}

// A missingNodeError repeats the source errors and topology problems that concern the local node.
type missingNodeError string

func (e missingNodeError) Error() string { return string(e) }

// plan fills the targets of a dry agent, and compares them with the host.
func (a *agent) plan(ctx context.Context) (reconcile.Plan, error) {
	if err := a.prepare(ctx); err != nil {
		return reconcile.Plan{}, err
	}

	loading, cancel := context.WithTimeout(ctx, host.AskTimeout)
	defer cancel()
	if err := a.network.Load(loading); err != nil {
		return reconcile.Plan{}, cmp.Or(errors.Join(a.sourceErrors...), err)
	}

	a.underlay.Observe(ctx)
	if facts := a.statusFacts(); facts.Topology.Self == nil {
		return reconcile.Plan{}, missingNodeError(text.Join(facts.MissingNodeReasons()))
	}

	a.role.want(ctx)
	for _, h := range a.hooks {
		if h.Plan == nil {
			continue
		}
		if err := h.Plan(loading); err != nil {
			a.planErrors = append(a.planErrors, fmt.Errorf("%s: %w", h.node.name, err))
		}
	}

	return a.network.Engine.Plan(ctx)
}

// printPlan prints the topology's problems and the planned changes. It returns the errors that make the plan incomplete
// or the node unready, or else [cli.Findings] if there are changes, so that the exit code shows them.
func (a *agent) printPlan(plan reconcile.Plan, to io.Writer) error {
	for _, p := range a.allProblems() {
		fmt.Fprintln(to, "problem:", text.OneLine(p.String()))
	}

	changes := 0
	errs := slices.Clone(a.sourceErrors)
	for _, err := range a.planErrors {
		errs = append(errs, fmt.Errorf("cannot preview the changes to %w", err))
	}
	errs = append(errs, call(a.description.Obstacles))

	for _, target := range plan.Targets {
		for i, c := range target.Changes {
			lines := []string{c.Text}
			if target.Name == "conflist" && c.Op == reconcile.Modify {
				lines = append(lines, a.files.Differences(a.files.Wanted())...)
			}
			for n, line := range lines {
				lines[n] = text.OneLine(line)
			}
			target.Changes[i].Key = text.OneLine(c.Key)
			target.Changes[i].Text = strings.Join(lines, "\n      ")
		}

		changes += len(target.Changes)
		if len(target.Changes) > 0 {
			fmt.Fprint(to, target)
		}
	}

	reasons := a.notReady
	if reasons == nil {
		reasons = a.files.RenderErrors
	}
	for _, reason := range reasons {
		errs = append(errs, reason)
	}
	if err := errors.Join(append(errs, unobserved(plan))...); err != nil {
		return err
	}

	if changes > 0 {
		return cli.Findings(fmt.Sprintf("changes: %d", changes))
	}
	fmt.Fprintln(to, "nothing to do")
	return nil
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
