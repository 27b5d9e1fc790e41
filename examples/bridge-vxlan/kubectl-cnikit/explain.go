package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/overlay/policy"
)

// A refusal is an agent's reason for giving no explanation.
type refusal struct{ error }

// explanation runs explain on a node. The result has at least one connection.
func (p *plugin) explanation(ctx context.Context, n *node, namespace string, args ...string) (policy.Explanation, error) {
	var e policy.Explanation
	out, err := p.ask(ctx, n, "explain", append([]string{"-json", "-namespace=" + namespace}, args...)...)
	if err != nil {
		return e, err
	}
	// Explanation.String does not escape line breaks, which would look like further verdicts.
	text := strings.NewReplacer(`\\`, `\\`, `\n`, `\\n`, `\u000a`, `\\n`).Replace(string(out.stdout))
	if json.Unmarshal([]byte(text), &e) != nil || len(e.Connections) == 0 {
		return e, refusal{out.failure()}
	}
	return e, nil
}

// explain lets any agent find the nodes of both ends, and then asks those: each decides one direction.
func (p *plugin) explain(ctx context.Context, args []string) (int, error) {
	nodes, err := p.nodeList(ctx)
	if err != nil {
		return 0, err
	}
	e, err := p.firstExplanation(ctx, nodes, args)
	if err != nil {
		return 0, err
	}
	source, sourceNotes := p.askEnd(ctx, nodes, e.Connections[0].From.Node, e, args)
	target, targetNotes := source, []string(nil)
	if to := e.Connections[0].To.Node; to != e.Connections[0].From.Node {
		target, targetNotes = p.askEnd(ctx, nodes, to, e, args)
	}
	e = merge(source, target)
	e.Notes = slices.Concat(e.Notes, sourceNotes, targetNotes)
	code := exitOK
	for _, c := range e.Connections {
		code = max(code, map[policy.Verdict]int{policy.Unknown: exitUnknown, policy.Denied: exitFault}[c.Verdict])
	}
	if p.output == "json" {
		return code, printJSON(p.stdout, e)
	}
	_, err = fmt.Fprint(p.stdout, escape(e.String(), "\n"))
	return code, err
}

func (p *plugin) firstExplanation(ctx context.Context, nodes []*node, args []string) (e policy.Explanation, err error) {
	err = errors.New("no agent is ready; see kubectl cnikit status")
	ready := filter(nodes, func(n *node) bool { return n.reachable() && podReady(n.pod) })
	for _, n := range ready[:min(len(ready), 3)] {
		e, err = p.explanation(ctx, n, p.namespace, args...)
		if err == nil || errors.As(err, new(refusal)) {
			break
		}
	}
	return e, err
}

// askEnd returns the answer of an end's node, and its faults as notes. Without an answer, the prediction stays.
func (p *plugin) askEnd(
	ctx context.Context, nodes []*node, name string, prediction policy.Explanation, args []string,
) (e policy.Explanation, notes []string) {
	if name == "" { // the end is outside the cluster
		return prediction, nil
	}
	n := named(nodes, name)
	err := errors.New("it does not run, or the node is not selected")
	if n != nil && n.reachable() {
		e, err = p.explanation(ctx, n, p.namespace, args...)
	}
	if err == nil && len(e.Connections) != len(prediction.Connections) {
		err = errors.New("it sees other IP families")
	}
	if err != nil {
		note := fmt.Sprintf("the agent on %s has not confirmed this: %v", name, err)
		return prediction, []string{escape(note, "")}
	}
	s, _ := p.agentStatus(ctx, n) // the verdict stands without it
	for _, f := range filter(s.Findings, func(f finding) bool { return f.severity() == fault }) {
		notes = append(notes, escape(fmt.Sprintf("%s has the fault %s: %s", name, f.Code, f.Message), ""))
	}
	return e, notes
}

// merge takes egress from the source's agent, and ingress from the target's. It keeps the notes that they share,
// because the others concern a prediction or one node's faults.
func merge(source, target policy.Explanation) policy.Explanation {
	var e policy.Explanation
	for i, c := range source.Connections {
		c.To, c.Ingress = target.Connections[i].To, target.Connections[i].Ingress
		c.Verdict = worse(c.Egress.Verdict, c.Ingress.Verdict)
		e.Verdict = worse(cmp.Or(e.Verdict, c.Verdict), c.Verdict)
		e.Connections = append(e.Connections, c)
	}
	e.Notes = filter(source.Notes, func(note string) bool { return slices.Contains(target.Notes, note) })
	return e
}

func worse(a, b policy.Verdict) policy.Verdict {
	order := []policy.Verdict{policy.Allowed, policy.Audited, policy.Unknown, policy.Denied}
	return order[max(slices.Index(order, a), slices.Index(order, b), 0)]
}
