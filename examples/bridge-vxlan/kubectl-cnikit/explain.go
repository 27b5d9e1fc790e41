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
func (p *plugin) explanation(ctx context.Context, n *node, space string, args ...string) (policy.Explanation, error) {
	var e policy.Explanation
	out, err := p.execAgent(ctx, n, "explain", append([]string{"-json", "-namespace=" + space}, args...)...)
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

// explain asks any agent which nodes the two ends are on, and then asks those nodes: each decides one direction.
func (p *plugin) explain(ctx context.Context, args []string) (int, error) {
	nodes, err := p.nodeList(ctx)
	if err != nil {
		return 0, err
	}
	e, err := p.firstExplanation(ctx, nodes, args)
	if err != nil {
		return 0, err
	}

	var answers []policy.Explanation
	var notes []string
	code := exitOK
	for _, name := range slices.Compact([]string{e.Connections[0].From.Node, e.Connections[0].To.Node}) {
		answer, faults, err := p.askEnd(ctx, nodes, name, e, args)
		if err != nil {
			answer = e
			code = exitUnknown
			faults = []string{fmt.Sprintf("the agent on %s has not confirmed this: %v", name, err)}
		}
		answers = append(answers, answer)
		notes = append(notes, faults...)
	}

	e = merge(answers[0], answers[len(answers)-1])
	for _, note := range notes {
		e.Notes = append(e.Notes, escape(note, ""))
	}

	code = max(code, map[policy.Verdict]int{policy.Unknown: exitUnknown, policy.Denied: exitFault}[e.Verdict])
	if p.output == "json" {
		return code, printJSON(p.stdout, e)
	}
	_, err = fmt.Fprint(p.stdout, escape(e.String(), "\n"))
	return code, err
}

// firstExplanation tries up to three ready agents, until one answers or refuses.
func (p *plugin) firstExplanation(ctx context.Context, nodes []*node, args []string) (e policy.Explanation, err error) {
	err = errors.New("no agent is ready; see kubectl cnikit status")
	ready := filter(nodes, (*node).agentReady)
	for _, n := range ready[:min(len(ready), 3)] {
		e, err = p.explanation(ctx, n, p.namespace, args...)
		if err == nil || errors.As(err, new(refusal)) {
			break
		}
	}
	return e, err
}

// askEnd returns the answer of an end's node, and its faults, which may keep it from enforcing that answer.
func (p *plugin) askEnd(
	ctx context.Context, nodes []*node, name string, prediction policy.Explanation, args []string,
) (e policy.Explanation, faults []string, err error) {
	if name == "" { // the end is outside the cluster
		return prediction, nil, nil
	}
	n := findNode(nodes, name)
	if n == nil || !n.reachable() {
		return e, nil, errors.New("it is not running, or the node is not selected")
	}

	e, err = p.explanation(ctx, n, p.namespace, args...)
	if err != nil || len(e.Connections) != len(prediction.Connections) {
		return e, nil, cmp.Or(err, errors.New("it sees other IP families"))
	}

	s, err := p.agentStatus(ctx, n)
	for _, f := range filter(s.Findings, func(f finding) bool { return f.severity() == fault }) {
		faults = append(faults, fmt.Sprintf("%s has the fault %s: %s", name, f.Code, f.Message))
	}
	return e, faults, err
}

// merge takes the egress verdict from the source's agent and the ingress verdict from the target's. It keeps only the
// notes that they share, because the others concern a prediction or one node's faults.
func merge(source, target policy.Explanation) policy.Explanation {
	var e policy.Explanation
	for i, c := range source.Connections {
		c.To, c.Ingress = target.Connections[i].To, target.Connections[i].Ingress
		c.Verdict = worse(c.Egress.Verdict, c.Ingress.Verdict)
		e.Verdict = worse(e.Verdict, c.Verdict)
		e.Connections = append(e.Connections, c)
	}
	e.Notes = filter(source.Notes, func(note string) bool { return slices.Contains(target.Notes, note) })
	return e
}

func worse(a, b policy.Verdict) policy.Verdict {
	order := []policy.Verdict{policy.Allowed, policy.Audited, policy.Unknown, policy.Denied}
	return order[max(slices.Index(order, a), slices.Index(order, b), 0)]
}
