package policies

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"net/netip"
	"net/url"
	"os"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/manifest"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/overlay/policy"
)

const explainHelp = `
Prints whether the policies allow a connection: each direction's verdict and deciding rule and,
for a denial, the nearest rule and why it does not match.

FROM and TO are pods (namespace/name) or IP addresses. PORT is a number (80), a number and
protocol (53/udp, 9000/sctp), a named port of TO, or icmp.

By default it asks the running agent, whose verdict for another node's pod is a prediction. With
-f it reads manifests and needs neither root nor a cluster. A workload then stands for its pods;
write namespace/kind/name if two share a name.

It exits with 0 if the connection passes, 2 if any IP family is denied, and 1 for invalid input
or an unknown verdict. With -expect denied, 0 means that every family is denied, and 2 that one
passes. Use -strict in CI: it turns 0 into 1 if the manifests cause a warning.`

// explainFlags are the flags of the explain command.
type explainFlags struct {
	flags *flag.FlagSet

	files             []string
	namespace, family string
	expect            string
	asJSON, strict    bool

	// With -f, these describe the agents to assume.
	podCIDRs       cli.Prefixes
	ownNode, audit bool
	audited        namespaces
}

func explainCommand() agent.Command {
	x := &explainFlags{}
	return agent.Command{
		Name: "explain", Arguments: []string{"FROM", "TO", "PORT"}, Help: explainHelp,
		About: "print whether the policies allow a connection, and why",
		Flags: x.define, Execute: x.execute,
	}
}

func (x *explainFlags) define(f *flag.FlagSet) {
	*x = explainFlags{flags: f}
	f.Func("f",
		"read manifests from this `path`: a file, a directory tree, or - for standard input; repeatable", x.addFile)
	f.StringVar(&x.namespace, "namespace", "default", "namespace `name` for pods and manifests without one")
	f.StringVar(&x.namespace, "n", "default", "the same as -namespace `name`")
	f.StringVar(&x.family, "family", "",
		"check only this IP `family`: ipv4 or ipv6 (default: all that both ends have)")
	f.StringVar(&x.expect, "expect", string(policy.Allowed), "`verdict` that exits with 0: allowed or denied")
	f.BoolVar(&x.asJSON, "json", false, "print JSON")
	f.BoolVar(&x.strict, "strict", false, "with -f: fail if there is a warning")

	f.Var(&x.podCIDRs, "pod-cidrs", "with -f: `prefixes` assumed for pods without an IP (default: the Pod CIDRs of "+
		"the manifests' Nodes, or "+usualPodCIDR4+" and "+usualPodCIDR6+")")
	f.BoolVar(&x.ownNode, "network-policy-own-node", true,
		"with -f: assume that the agents run with this flag, as they do in the default deployment")
	f.BoolVar(&x.audit, "network-policy-audit", false, "with -f: assume that the agents run with this flag")
	f.Var(&x.audited, "network-policy-audit-namespaces",
		"with -f: assume that the agents run with this flag set to these `namespaces`")
}

// execute runs the explain command: it answers from the manifests of -f, or else asks the running agent. After printing
// the answer, it returns an error unless the verdict is that of -expect.
func (x *explainFlags) execute(ctx context.Context, call *agent.Invocation) error {
	values := url.Values{
		"from": {call.Arguments[0]}, "to": {call.Arguments[1]}, "port": {call.Arguments[2]},
		"namespace": {x.namespace}, "family": {x.family},
	}
	q, err := parseQuestion(values)
	if err != nil {
		return err
	}
	if x.expect != string(policy.Allowed) && x.expect != string(policy.Denied) {
		return fmt.Errorf("-expect=%q: is not known; use allowed or denied", x.expect)
	}

	var answer policy.Explanation
	var warnings []string
	if len(x.files) > 0 {
		answer, warnings, err = x.fromFiles(ctx, q)
	} else if err = x.rejectManifestFlags(); err == nil {
		err = call.Get(ctx, explainPage+"?"+values.Encode(), &answer)
	}
	for _, warning := range warnings {
		fmt.Fprintln(call.Stderr, "warning:", text.OneLine(warning))
	}

	if errors.Is(err, os.ErrNotExist) && len(x.files) == 0 {
		return fmt.Errorf("%w; without an agent, pass manifests with -f", err)
	}
	if err != nil && len(x.files) > 0 {
		return linePerFault(err)
	}
	if err != nil {
		return err
	}

	if x.asJSON {
		err = json.NewEncoder(call.Stdout).Encode(answer)
	} else {
		escapeTexts(&answer)
		_, err = fmt.Fprint(call.Stdout, answer)
	}

	err = cmp.Or(err, x.checkVerdicts(answer))
	if err == nil && x.strict && len(warnings) > 0 {
		return errors.New("-strict: the verdict has warnings; remove their causes")
	}
	return err
}

// linePerFault puts each joined error on one line. A line break in a name would otherwise look like another error.
func linePerFault(err error) error {
	var faults []error
	for _, fault := range text.Flatten(err) {
		faults = append(faults, errors.New(text.OneLine(fault.Error())))
	}
	return errors.Join(faults...)
}

// escapeTexts escapes the line breaks in names, which would look like further verdicts. Policies have valid names.
func escapeTexts(e *policy.Explanation) {
	escape := func(texts ...*string) {
		for _, s := range texts {
			*s = text.OneLine(*s)
		}
	}

	for i := range e.Connections {
		c := &e.Connections[i]
		escape(&c.From.Namespace, &c.From.Name, &c.From.Node, &c.Egress.Reason)
		escape(&c.To.Namespace, &c.To.Name, &c.To.Node, &c.Ingress.Reason)
		for _, mismatches := range [][]policy.Mismatch{c.Egress.Mismatches, c.Ingress.Mismatches} {
			for j := range mismatches {
				escape(&mismatches[j].Text)
			}
		}
	}
	for i := range e.Notes {
		escape(&e.Notes[i])
	}
}

// checkVerdicts returns nil if every IP family has the expected verdict.
func (x *explainFlags) checkVerdicts(e policy.Explanation) (err error) {
	for _, c := range e.Connections {
		switch denied := c.Verdict == policy.Denied; {
		case c.Verdict == policy.Unknown:
			err = errors.New("the verdict is unknown")
		case denied && x.expect == string(policy.Allowed):
			return agent.Findings("the connection is denied")
		case !denied && x.expect == string(policy.Denied):
			return agent.Findings("the connection passes")
		}
	}
	return err
}

// rejectManifestFlags returns an error if a flag that describes the agents for -f is set.
func (x *explainFlags) rejectManifestFlags() error {
	for _, name := range []string{
		"pod-cidrs", "network-policy-own-node", "network-policy-audit", "network-policy-audit-namespaces",
	} {
		if cli.Given(x.flags, name) {
			return fmt.Errorf("-%s: needs -f, because the running agent uses its own value; add -f, or omit this flag", name)
		}
	}
	return nil
}

// fromFiles answers a question from the manifests of -f, and returns their warnings. It returns as soon as ctx ends, so
// that Ctrl-C works while it waits on a pipe or terminal, and while it computes. The abandoned work changes nothing.
func (x *explainFlags) fromFiles(ctx context.Context, q policy.Question) (policy.Explanation, []string, error) {
	var e policy.Explanation
	var warnings []string
	done := make(chan error, 1)
	go func(flags explainFlags, stdin io.Reader) {
		var err error
		e, warnings, err = flags.readAndExplain(stdin, q)
		done <- err
	}(*x, os.Stdin)

	select {
	case err := <-done:
		return e, warnings, err
	case <-ctx.Done():
		return policy.Explanation{}, nil, fmt.Errorf("explain manifests: %w", context.Cause(ctx))
	}
}

func (x *explainFlags) readAndExplain(stdin io.Reader, q policy.Question) (policy.Explanation, []string, error) {
	objects, err := manifest.Read(x.files, stdin, x.namespace)
	if err != nil {
		return policy.Explanation{}, nil, err
	}

	q.SkipOwnNode = !x.ownNode
	q.Audit = &policy.Audit{All: x.audit, Namespaces: x.audited}
	s := newScenario(objects, x.podCIDRs)
	q.From, q.To = s.resolveKind(q.From, x.namespace), s.resolveKind(q.To, x.namespace)
	e, err := s.explain(q)
	return e, slices.Concat(objects.Warnings, distinct(s.warnings)), err
}

// parseQuestion parses the arguments of explain. Both the command and the agent call it.
func parseQuestion(v url.Values) (q policy.Question, err error) {
	family, known := map[string]int{"": 0, "ipv4": 4, "ipv6": 6}[strings.ToLower(v.Get("family"))]
	if !known {
		return q, fmt.Errorf("-family=%q: is not known; use ipv4 or ipv6", v.Get("family"))
	}
	if name := v.Get("namespace"); validation.IsDNS1123Label(name) != nil {
		return q, fmt.Errorf("-namespace=%q: is not the name of a namespace; use one such as default", name)
	}

	q.Port, q.Family = v.Get("port"), family
	if q.From, err = parseEnd("FROM", v.Get("from"), v.Get("namespace")); err != nil {
		return q, err
	}
	q.To, err = parseEnd("TO", v.Get("to"), v.Get("namespace"))
	return q, err
}

// parseEnd parses FROM or TO. For namespace/kind/name, the kind stays in the name.
func parseEnd(argument, value, namespace string) (policy.End, error) {
	if a, err := netip.ParseAddr(strings.Trim(value, "[]")); err == nil {
		return policy.End{Address: a.Unmap().WithZone("")}, nil
	}

	name := value
	if before, after, found := strings.Cut(value, "/"); found {
		namespace, name = before, after
	}

	first, _, _ := strings.Cut(value, "/")
	looksLikeIPv4 := strings.Contains(first, ".") && strings.Trim(first, "0123456789.") == ""
	const letters = "abcdefghijklmnopqrstuvwxyz0123456789-./"
	switch {
	case strings.Contains(value, ":"), looksLikeIPv4:
		return policy.End{}, fmt.Errorf(
			"%s=%q: is not an address; write one without a port or prefix length, such as 10.244.1.5",
			argument, value)
	case namespace == "" || name == "" || strings.Trim(strings.ToLower(value), letters) != "":
		return policy.End{}, fmt.Errorf("%s=%q: is not a pod or an address; write it like shop/web or 10.244.1.5",
			argument, value)
	}
	return policy.End{Namespace: namespace, Name: name}, nil
}

// addFile takes a value of the flag -f.
func (x *explainFlags) addFile(path string) error {
	if path == "" {
		return errors.New("it is empty; pass a file, a directory or -")
	}
	x.files = append(x.files, path)
	return nil
}
