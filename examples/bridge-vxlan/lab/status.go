package lab

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
)

// agentStatus is the part of an agent's status file that the lab reads.
type agentStatus struct {
	Ready    bool              `json:"ready"`
	Reason   string            `json:"reason"`
	MTU      int               `json:"mtu"`
	Problems []overlay.Problem `json:"problems"`
	Targets  map[string]struct {
		Converged bool              `json:"converged"`
		Failing   map[string]string `json:"failing"`
	} `json:"targets"`
	Features struct {
		Extensions map[string]struct {
			Generation int               `json:"generation"`
			Extensions map[string]string `json:"extensions"`
		} `json:"extensions"`
	} `json:"features"`
}

func (n *node) status() (agentStatus, error) {
	var s agentStatus
	data, err := os.ReadFile(n.statusFile())
	if err == nil {
		err = json.Unmarshal(data, &s)
	}
	return s, err
}

// unready returns the reason why the agent has not finished its setup, or "".
func (n *node) unready() string {
	s, err := n.status()
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return fmt.Sprintf("the agent of %s has written no status%s", n.member.Name, n.lastWords())
	case err != nil:
		return err.Error()
	case !s.Ready:
		return fmt.Sprintf("the agent of %s reports: not ready, %s", n.member.Name, s.Reason)
	}
	var wrong []string
	for name, target := range s.Targets {
		if !target.Converged {
			wrong = append(wrong, fmt.Sprintf("the agent of %s reports: target %s has not converged %v", n.member.Name, name, target.Failing))
		}
	}
	slices.Sort(wrong)
	return strings.Join(wrong, "\n")
}

// lastWords returns the end of the node's log.
func (n *node) lastWords() string {
	data, err := os.ReadFile(n.log.Name())
	lines := strings.Split(strings.TrimSpace(string(data)), "\n")
	if err != nil || lines[0] == "" {
		return ""
	}
	return "; its last words:\n" + strings.Join(lines[max(0, len(lines)-5):], "\n")
}

// missing returns the first entry for another node that is not in the state, or "".
func missing(s cnitest.State, other overlay.Node) string {
	text := s.String()
	var wrong []string
	for _, want := range wanted(other) {
		if !strings.Contains(text, want) {
			wrong = append(wrong, "no "+strings.TrimSpace(want))
		}
	}
	return strings.Join(wrong, ", ")
}

// wanted returns the entries that a node needs for another node: a route and a neighbour per
// family, and one FDB entry.
func wanted(other overlay.Node) []string {
	want := []string{"fdb " + overlay.TunnelMAC(other.UID).String() + " dev " + device + " dst " + other.Addresses[0]}
	for i, addr := range tunnelAddrs(other) {
		family := []string{"ipv4", "ipv6"}[i]
		want = append(want, "route "+family+" "+other.PodCIDRs[i]+" ", "neighbour "+addr+" dev "+device+" ")
	}
	return want
}

// settle waits until every agent has finished its setup and every node has its entries for every
// other node.
func (l *lab) settle(ctx context.Context) (time.Duration, error) {
	return await(ctx, patience, "all agents ready and every node known to every other", func() (string, error) {
		for _, n := range l.nodes {
			if wrong := n.unready(); wrong != "" {
				return wrong, nil
			}
			state, err := n.state()
			if err != nil {
				return "", err
			}
			for _, other := range l.nodes {
				if wrong := missing(state, other.member); other != n && wrong != "" {
					return n.member.Name + " lacks of " + other.member.Name + ": " + wrong, nil
				}
			}
		}
		return "", nil
	})
}

// states returns the states of all nodes.
func (l *lab) states() ([]cnitest.State, error) {
	var all []cnitest.State
	for _, n := range l.nodes {
		state, err := n.state()
		if err != nil {
			return nil, err
		}
		all = append(all, state)
	}
	return all, nil
}

// asBefore waits until the nodes have their earlier states.
func (l *lab) asBefore(ctx context.Context, before []cnitest.State) error {
	_, err := await(ctx, repairLimit, "every node as it was before the step", func() (string, error) {
		now, err := l.states()
		if err != nil {
			return "", err
		}
		var wrong []string
		for i, n := range l.nodes {
			if diff := before[i].Diff(now[i]); diff != "" {
				wrong = append(wrong, n.member.Name+":\n"+diff)
			}
		}
		return strings.Join(wrong, "\n"), nil
	})
	return err
}

// takeDown retires every node.
func (l *lab) takeDown(ctx context.Context) error {
	pods := len(l.pods())
	for _, n := range l.nodes {
		if err := n.retire(ctx); err != nil {
			return err
		}
	}
	l.out.say("%s detached, %s stopped and uninstalled", count(pods, "pod"), count(len(l.nodes), "agent"))
	return nil
}

// sweep proves that the nodes are in their states from before the first agent.
func (l *lab) sweep(ctx context.Context) error {
	for _, n := range l.nodes {
		if err := n.unlike(ctx); err != nil {
			return err
		}
		if left := n.leftovers(); left != "" {
			return &failure{"nothing left of the pods and the agent of " + n.member.Name, left}
		}
	}
	l.out.say("no link, route, rule, neighbour, forwarding entry, nftables object, lease, cache file,\nconflist or process is left on any node")
	return nil
}

// leftovers lists remains that are not in a node's state: leases, caches of runtimes, and
// processes.
func (n *node) leftovers() string {
	var left []string
	for _, lease := range leases(n.dataDir()) {
		left = append(left, "lease "+lease)
	}
	for _, dir := range []string{n.cacheDir(), filepath.Join(n.dir, "var-lib")} {
		for _, path := range files(dir) {
			// The runtime's lock of the node and the versions of its plugins do not belong to a pod.
			if !strings.HasPrefix(path, filepath.Join(dir, "locks", "all.")) && filepath.Dir(path) != filepath.Join(dir, "versions") {
				left = append(left, "cache file "+path)
			}
		}
	}
	left = append(left, running(n.ns)...)
	return strings.Join(left, "\n")
}

// leases lists the files of taken addresses in an IPAM directory.
func leases(dataDir string) []string {
	var taken []string
	for _, path := range files(dataDir) {
		if _, err := netip.ParseAddr(filepath.Base(path)); err == nil {
			taken = append(taken, path)
		}
	}
	return taken
}

// files lists the regular files below a directory.
func files(dir string) []string {
	var found []string
	_ = filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Type().IsRegular() {
			found = append(found, path)
		}
		return nil // an unreadable directory counts as absent
	})
	return found
}

// running lists the processes in a namespace.
func running(ns *cnitest.Namespace) []string {
	processes, err := ns.Processes()
	if err != nil {
		return []string{err.Error()}
	}
	var lines []string
	for _, p := range processes {
		lines = append(lines, p.String())
	}
	return lines
}

// indent is the width of the time in front of a step.
const indent = "         "

// console prints steps with the time since the start, and their findings below.
type console struct {
	w     io.Writer
	start time.Time
}

func newConsole(w io.Writer) *console { return &console{w: w, start: time.Now()} }

// banner prints the properties of the run.
func (c *console) banner(o options) {
	fmt.Fprintf(c.w, "cnikit lab %q: %s with %s each, on %s\n\n", o.name, count(o.nodeCount, "node"), count(o.podCount, "pod"), kernel())
}

// kernel returns the version of the kernel.
func kernel() string {
	version, err := os.ReadFile("/proc/version") // "Linux version 6.1.0 (…) …"
	words := strings.Fields(string(version))
	if err != nil || len(words) < 3 {
		return runtime.GOOS
	}
	return "Linux " + words[2] + ", " + count(runtime.NumCPU(), "CPU")
}

func (c *console) elapsed() time.Duration { return time.Since(c.start) }

// title starts a step.
func (c *console) title(name, about string) {
	fmt.Fprintf(c.w, "[%5.1fs] %s: %s\n", c.elapsed().Seconds(), name, about)
}

// say adds lines to the step.
func (c *console) say(format string, args ...any) {
	for line := range strings.Lines(fmt.Sprintf(format, args...)) {
		fmt.Fprintln(c.w, strings.TrimRight(indent+line, " \n"))
	}
}

// table adds a table to the step: a header and rows of as many cells.
func (c *console) table(header []string, rows [][]string) {
	c.say("%s", formatTable(header, rows))
}

// formatTable lays out columns as wide as their widest cell.
func formatTable(header []string, rows [][]string) string {
	width := make([]int, len(header))
	for _, row := range append([][]string{header}, rows...) {
		for i, cell := range row {
			width[i] = max(width[i], utf8.RuneCountInString(cell))
		}
	}
	var b strings.Builder
	for _, row := range append([][]string{header}, rows...) {
		var line strings.Builder
		for i, cell := range row {
			line.WriteString(cell + strings.Repeat(" ", width[i]-utf8.RuneCountInString(cell)+2))
		}
		b.WriteString(strings.TrimRight(line.String(), " ") + "\n")
	}
	return b.String()
}

// milliseconds formats a duration.
func milliseconds(d time.Duration) string {
	if d < 10*time.Millisecond {
		return fmt.Sprintf("%.2f ms", float64(d.Microseconds())/1000)
	}
	return fmt.Sprintf("%d ms", d.Milliseconds())
}

// count formats a number with its noun.
func count(n int, noun string) string {
	if n != 1 {
		if strings.HasSuffix(noun, "s") {
			noun += "e"
		}
		noun += "s"
	}
	return fmt.Sprintf("%d %s", n, noun)
}
