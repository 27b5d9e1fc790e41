package nodeagent

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/netip"
	"os"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/cnikit/cnikit/overlay"
)

func statusCommand() command {
	var asJSON bool
	return command{
		name:  "status",
		usage: "[flags]",
		about: "print the state of the running agent, and a table of the nodes",
		text: `
Prints readiness and faults of this node, and a line for each node: name, addresses, Pod
CIDRs, path, the time since the agent saw it change, and the kinds of its problems. If the
agent does not answer, it prints the status file and fails.`,
		flags: func(o *options, f *flag.FlagSet, _ environment) {
			o.statusFlag(f, "`file` that the agent keeps")
			o.socketFlag(f)
			f.BoolVar(&asJSON, "json", false, "print JSON, which also has the details of optional features")
		},
		checks: []func(options) error{options.validateStatus},
		run: func(ctx context.Context, o options, env environment) error {
			v, err := o.askAgent(ctx)
			if err != nil {
				var unread error
				if v.report, unread = readStatus(o.status); unread != nil {
					return err
				}
				err = fmt.Errorf("%w; the output is its last report", err)
			} else if !v.Ready {
				err = findings("the node is not ready")
			}
			if asJSON {
				return cmp.Or(json.NewEncoder(env.stdout).Encode(v), err)
			}
			return cmp.Or(v.print(env.stdout), err)
		},
	}
}

// An overview is the agent's answer to the commands. The nodes are not in the status file, because
// each change of a node would cause a write.
type overview struct {
	report
	Build string    `json:"build,omitempty"`
	Pod   string    `json:"pod,omitempty"`
	Flags []string  `json:"flags,omitempty"`
	Nodes []nodeRow `json:"nodes,omitempty"` // sorted by name
}

type nodeRow struct {
	Name      string         `json:"name"`
	Addresses []netip.Addr   `json:"addresses,omitempty"`
	PodCIDRs  []netip.Prefix `json:"podCIDRs,omitempty"`
	Path      string         `json:"path"` // tunnel, direct, self, or none for a node that is not used
	Changed   time.Time      `json:"changed,omitzero"`
	Problems  []string       `json:"problems,omitempty"` // kinds
}

// noteChange records when nodes have changed.
func (a *agent) noteChange(c overlay.Change) {
	for _, p := range c.Removed {
		a.changedAt.Delete(p.Name)
	}
	var now any = time.Now()
	for _, p := range c.Added {
		a.changedAt.Store(p.Name, now)
	}
}

func (a *agent) serveOverview(w http.ResponseWriter, _ *http.Request) {
	v := overview{report: a.lastReport(), Build: a.opts.build, Pod: os.Getenv("POD_NAME"), Flags: a.opts.arguments, Nodes: a.nodeRows()}
	if err := health(a.engine.Status()); err != nil {
		v.Ready, v.Reason = false, err.Error()
	}
	if a.portBusy.Load() {
		v.Warnings = append([]string{a.opts.busyPort()}, v.Warnings...)
	}
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(v) // the client reports an incomplete answer
}

func (a *agent) nodeRows() []nodeRow {
	t, _ := a.wholeTopology()
	rows := map[string]nodeRow{}
	if t.Self != nil {
		rows[t.Self.Name] = a.rowOf(*t.Self, "self")
	}
	for _, p := range t.Peers {
		rows[p.Name] = a.rowOf(p, p.Path.String())
	}
	for _, p := range t.Problems {
		row := rows[p.Node]
		row.Name, row.Path, row.Problems = p.Node, cmp.Or(row.Path, "none"), slices.Compact(append(row.Problems, p.Kind))
		rows[p.Node] = row
	}
	return slices.SortedFunc(maps.Values(rows), func(a, b nodeRow) int { return cmp.Compare(a.Name, b.Name) })
}

func (a *agent) rowOf(p overlay.Peer, path string) nodeRow {
	row := nodeRow{Name: p.Name, Addresses: []netip.Addr{p.Underlay}, PodCIDRs: p.PodCIDRs, Path: path}
	if p.Alternate.IsValid() {
		row.Addresses = append(row.Addresses, p.Alternate)
	}
	changed, _ := a.changedAt.Load(p.Name)
	row.Changed, _ = changed.(time.Time)
	return row
}

// askTimeout limits the wait of a command for the agent, the source, the runtime or the leases.
const askTimeout = 30 * time.Second

func (o options) askAgent(ctx context.Context) (v overview, err error) {
	if o.controlPath() == "" {
		return v, errors.New("the socket of the agent is not known; give -socket or -status-file")
	}
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	request, _ := http.NewRequestWithContext(ctx, http.MethodGet, "http://agent/status", nil) // the arguments are valid
	answer, err := unixTransport(o.controlPath()).RoundTrip(request)
	if err == nil {
		err = errors.Join(json.NewDecoder(answer.Body).Decode(&v), answer.Body.Close())
	}
	if err != nil {
		return v, fmt.Errorf("the agent does not answer: %w; if it runs, run this as root, with the agent's -status-file or -socket", err)
	}
	return v, nil
}

func (v overview) print(to io.Writer) error {
	if v.Ready {
		fmt.Fprintf(to, "node %s: ready, device %s, MTU %d\n", word(v.Node), word(v.Device), v.MTU)
	} else {
		fmt.Fprintf(to, "node %s: not ready: %s\n", word(v.Node), oneLine(v.Reason))
	}
	for _, text := range v.faults() {
		fmt.Fprintln(to, "warning:", oneLine(text))
	}
	for _, p := range v.Problems {
		fmt.Fprintln(to, "problem:", oneLine(p.String()))
	}
	if v.Omitted > 0 {
		fmt.Fprintf(to, "and %d more\n", v.Omitted)
	}
	if len(v.Nodes) == 0 {
		return nil
	}
	table := tabwriter.NewWriter(to, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "\nNAME\tADDRESSES\tPOD CIDRS\tPATH\tLAST CHANGE\tPROBLEMS")
	for _, n := range v.Nodes {
		age := "-"
		if !n.Changed.IsZero() {
			age = time.Since(n.Changed).Round(time.Second).String()
		}
		fmt.Fprintf(table, "%s\t%s\t%s\t%s\t%s\t%s\n", word(cmp.Or(n.Name, "-")), cell(n.Addresses), cell(n.PodCIDRs), word(n.Path), age, word(cell(n.Problems)))
	}
	return table.Flush()
}

// faults returns the faults of the source, the host and the targets, a line for each.
func (r report) faults() []string {
	lines := slices.Concat(r.Source, r.Warnings)
	for _, name := range slices.Sorted(maps.Keys(r.Targets)) {
		t := r.Targets[name]
		for _, key := range slices.Sorted(maps.Keys(t.Failing)) {
			if !slices.ContainsFunc(r.Warnings, func(w string) bool { return strings.Contains(w, t.Failing[key]) }) {
				lines = append(lines, fmt.Sprintf("%s %s: %s", name, key, t.Failing[key]))
			}
		}
		if len(t.Held) > 0 {
			lines = append(lines, fmt.Sprintf("%s: %d deletes are held back, such as %s", name, len(t.Held), t.Held[0]))
		}
	}
	return lines
}

// cell joins values without blanks, so that scripts can split the columns.
func cell[T any](values []T) string {
	return cmp.Or(strings.ReplaceAll(strings.Trim(fmt.Sprint(values), "[]"), " ", ","), "-")
}
