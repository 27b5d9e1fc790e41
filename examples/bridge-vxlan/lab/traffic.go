package lab

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// showAtMost is the maximum number of pods in the matrix. With more pods, the matrix shows nodes.
const showAtMost = 8

// tooSlow is the time after which the kernel repeats a neighbour request. A slower packet had to
// wait for this.
const tooSlow = time.Second

// enoughFailures is the number of failures after which pingAll stops.
const enoughFailures = 4

// roundTrips are times of pings, by source, destination and family.
type roundTrips map[string]map[string]map[family]time.Duration

// pingPairs pings between all pods and prints the matrix.
func (l *lab) pingPairs(ctx context.Context) error {
	trips, err := l.pingAll(ctx)
	if err != nil {
		return err
	}
	l.out.say("round trips in ms, IPv4/IPv6%s", map[bool]string{true: ", the slowest of each pair of nodes"}[len(l.pods()) > showAtMost])
	l.out.table(trips.matrix(l.labels()))
	l.out.say("%s, none lost", l.pairs())
	return nil
}

// pairs describes the pings of pingAll.
func (l *lab) pairs() string {
	n := len(l.pods())
	return count(n*(n-1), "pair") + " of pods in both families"
}

// labels returns the rows and columns of the matrix.
func (l *lab) labels() []string {
	var labels []string
	for _, p := range l.pods() {
		if label := l.label(p); len(labels) == 0 || labels[len(labels)-1] != label {
			labels = append(labels, label)
		}
	}
	return labels
}

func (l *lab) label(p *pod) string {
	if len(l.pods()) > showAtMost {
		return p.node.member.Name
	}
	return p.name
}

// pingAll pings from every pod to every other one in both families.
func (l *lab) pingAll(ctx context.Context) (roundTrips, error) {
	trips := roundTrips{}
	var failed []string
	for _, from := range l.pods() {
		for _, to := range l.pods() {
			for _, f := range families() {
				if from == to || len(failed) >= enoughFailures {
					continue
				}
				took, err := from.ping(ctx, to, f)
				if ctx.Err() != nil {
					return nil, err
				}
				if err == nil && took >= tooSlow {
					err = fmt.Errorf("%s reply after %s", f, took)
				}
				if err != nil {
					failed = append(failed, fmt.Sprintf("%s to %s: %v", from.name, to.name, err))
				}
				trips.note(l.label(from), l.label(to), f, took)
			}
		}
	}
	if len(failed) > 0 {
		return nil, &failure{"a reply to every ping between pods, within a second", strings.Join(failed, "\n")}
	}
	return trips, nil
}

// ping sends one echo request to another pod.
func (p *pod) ping(ctx context.Context, to *pod, f family) (time.Duration, error) {
	return p.ns.Ping(ctx, cnitest.Ping{To: to.addrs[f]})
}

// note keeps the longest time.
func (t roundTrips) note(from, to string, f family, took time.Duration) {
	if t[from] == nil {
		t[from] = map[string]map[family]time.Duration{}
	}
	if t[from][to] == nil {
		t[from][to] = map[family]time.Duration{}
	}
	t[from][to][f] = max(t[from][to][f], took)
}

// matrix returns the times as a table.
func (t roundTrips) matrix(labels []string) (header []string, rows [][]string) {
	for _, from := range labels {
		row := []string{from}
		for _, to := range labels {
			cell := "-"
			if trip := t[from][to]; trip != nil {
				cell = fmt.Sprintf("%.2f/%.2f", trip[ipv4].Seconds()*1000, trip[ipv6].Seconds()*1000)
			}
			row = append(row, cell)
		}
		rows = append(rows, row)
	}
	return append([]string{"FROM \\ TO"}, labels...), rows
}

const (
	// flowInterval gives a hundred messages a second.
	flowInterval = 10 * time.Millisecond
	// perPhase is the number of answers that each flow must get before, during and after an event.
	perPhase = 100
)

// flow is traffic between two pods.
type flow struct {
	*cnitest.Flow
	name   string
	result cnitest.FlowReport // set when the flow has ended
}

// openFlows opens a UDP echo and a TCP stream per family.
func openFlows(ctx context.Context, from, to *pod) ([]*flow, error) {
	var all []*flow
	for _, f := range families() {
		udp, err := cnitest.OpenUDP(ctx, from.ns, to.ns, to.addrs[f], flowInterval)
		if err != nil {
			return all, err
		}
		all = append(all, &flow{Flow: udp, name: "UDP echo, " + string(f)})
		tcp, err := cnitest.OpenTCP(ctx, from.ns, to.ns, to.addrs[f], flowInterval)
		if err != nil {
			return all, err
		}
		all = append(all, &flow{Flow: tcp, name: "TCP stream, " + string(f)})
	}
	return all, nil
}

// runWhile runs the flows during fn, and then ends them.
func runWhile(ctx context.Context, flows []*flow, fn func() error) error {
	running, stop := context.WithCancel(ctx)
	var workers sync.WaitGroup
	for _, f := range flows {
		workers.Go(func() { f.result = f.Run(running) })
	}
	err := fn()
	stop()
	workers.Wait()
	return err
}

// phase waits until each flow has got its next answers.
func phase(ctx context.Context, flows []*flow) error {
	until := map[*flow]int{}
	for _, f := range flows {
		until[f] = f.Report().Back + perPhase
	}
	_, err := await(ctx, patience, fmt.Sprintf("%d more answers in each flow", perPhase), func() (string, error) {
		for _, f := range flows {
			if report := f.Report(); report.Back < until[f] {
				return f.name + ": " + report.String(), nil
			}
		}
		return "", nil
	})
	return err
}

// restartAgents kills the agents of two nodes during traffic between them, and starts them again.
// No packet may be lost, and the new agents must not change anything.
func (l *lab) restartAgents(ctx context.Context) error {
	nodes := l.nodes[:2]
	flows, err := openFlows(ctx, nodes[0].pods[0], nodes[1].pods[0])
	if err != nil {
		for _, f := range flows {
			f.Close()
		}
		return err
	}
	err = runWhile(ctx, flows, func() error { return l.killAndRestart(ctx, nodes, flows) })
	if err != nil {
		return err
	}
	var rows [][]string
	var wrong []error
	for _, f := range flows {
		r := f.result
		rows = append(rows, []string{f.name, fmt.Sprint(r.Sent), fmt.Sprint(r.Lost()), milliseconds(r.MaxGap)})
		if r.Lost() > 0 || r.Err != nil {
			wrong = append(wrong, fmt.Errorf("%s: %s", f.name, r))
		}
	}
	if len(wrong) > 0 {
		return &failure{"no packet lost and no stream reset", errors.Join(wrong...).Error()}
	}
	l.out.table([]string{"FLOW", "SENT", "LOST", "LONGEST GAP"}, rows)
	l.out.say("from %s to %s, before, without and with the new agents; no reset. The restart wrote nothing",
		nodes[0].pods[0].name, nodes[1].pods[0].name)
	return nil
}

func (l *lab) killAndRestart(ctx context.Context, nodes []*node, flows []*flow) error {
	if err := phase(ctx, flows); err != nil {
		return err
	}
	for _, n := range nodes {
		if err := n.killAgent(); err != nil {
			return err
		}
	}
	if err := phase(ctx, flows); err != nil {
		return err
	}
	m, err := listen(nodes...)
	if err != nil {
		return err
	}
	err = l.restart(ctx, nodes, flows)
	return errors.Join(err, m.silence("while agents restarted on nodes where everything is in place"))
}

func (l *lab) restart(ctx context.Context, nodes []*node, flows []*flow) error {
	for _, n := range nodes {
		if err := n.startAgent(ctx); err != nil {
			return err
		}
	}
	if _, err := l.settle(ctx); err != nil {
		return err
	}
	return phase(ctx, flows)
}

// measureMTU finds the largest packet between nodes. It must be equal to the MTU of the pods, and
// no node may have fragmented packets of the tunnel.
func (l *lab) measureMTU(ctx context.Context) error {
	var rows [][]string
	for _, from := range l.nodes {
		for _, to := range l.nodes {
			if from == to {
				continue
			}
			row := []string{from.pods[0].name, to.pods[0].name}
			for _, f := range families() {
				size, err := from.pods[0].ns.LargestPacket(ctx, to.pods[0].addrs[f], podMTU)
				if err != nil {
					return err
				}
				if size != podMTU {
					return &failure{
						fmt.Sprintf("%d bytes as the largest unfragmented %s packet from %s to %s: the underlay's MTU of %d less the tunnel's %d",
							podMTU, f, row[0], row[1], underlayMTU, vxlanOverhead),
						fmt.Sprintf("%d bytes; fragments made: %s", size, l.fragments()),
					}
				}
				row = append(row, fmt.Sprint(size))
			}
			rows = append(rows, row)
		}
	}
	l.out.table([]string{"FROM", "TO", "IPV4", "IPV6"}, rows)
	if made := l.fragments(); made != "none" {
		return &failure{"no packet fragmented on any node (IpFragCreates, Ip6FragCreates)", made}
	}
	l.out.say("bytes: %d of the underlay less %d for the tunnel; fragments made by the nodes: none", underlayMTU, vxlanOverhead)
	return nil
}

// fragments returns the counters of fragmented packets since the nodes were made.
func (l *lab) fragments() string {
	var made []string
	for _, n := range l.nodes {
		counters, err := n.ns.Counters()
		if err != nil {
			return err.Error()
		}
		for _, name := range []string{"IpFragCreates", "Ip6FragCreates"} {
			if value := counters[name]; value > 0 {
				made = append(made, fmt.Sprintf("%s of %s is %d", name, n.member.Name, value))
			}
		}
	}
	if len(made) == 0 {
		return "none"
	}
	return strings.Join(made, ", ")
}

// quiet is the time for which the lab listens in an idle cluster.
const quiet = 1500 * time.Millisecond

// monitors record the kernel's announcements on some nodes.
type monitors struct {
	nodes []*node
	open  []*cnitest.Monitor
}

func listen(nodes ...*node) (*monitors, error) {
	m := &monitors{nodes: nodes}
	for _, n := range nodes {
		one, err := n.ns.Monitor()
		if err != nil {
			return nil, errors.Join(err, m.silence("nothing"))
		}
		m.open = append(m.open, one)
	}
	return m, nil
}

// silence stops the monitors. It returns a failure if a node announced a change.
func (m *monitors) silence(when string) error {
	var heard []string
	for i, one := range m.open {
		changes, err := one.Changes()
		one.Close()
		if err != nil {
			heard = append(heard, err.Error())
		}
		for _, c := range changes {
			heard = append(heard, m.nodes[i].member.Name+": "+c.String())
		}
	}
	m.open = nil
	if len(heard) > 0 {
		return &failure{"no write on any node " + when, fmt.Sprintf("%s announced:\n%s", count(len(heard), "change"), strings.Join(heard, "\n"))}
	}
	return nil
}

// stayIdle publishes an unchanged topology, so that each agent compares its state, and requires
// that no agent writes.
func (l *lab) stayIdle(ctx context.Context) error {
	if err := l.calmDown(ctx); err != nil {
		return err
	}
	m, err := listen(l.nodes...)
	if err != nil {
		return err
	}
	if err := l.publish(); err != nil {
		return errors.Join(err, m.silence("meanwhile"))
	}
	select {
	case <-ctx.Done():
		return errors.Join(context.Cause(ctx), m.silence("meanwhile"))
	case <-time.After(l.quiet):
	}
	if err := m.silence("while nothing changed"); err != nil {
		return err
	}
	l.out.say("for %s no node announced a change of a link, address, route, rule, neighbour or forwarding entry", l.quiet)
	return nil
}

// calmDown waits for delayed work of the kernel from earlier steps: it tests new link-local
// addresses for a second or two and then announces them (RFC 4862, DAD).
func (l *lab) calmDown(ctx context.Context) error {
	_, err := await(ctx, patience, "no tentative address on any node", func() (string, error) {
		for _, n := range l.nodes {
			out, err := n.ns.Command(ctx, "ip", "-6", "-oneline", "address", "show", "tentative").Output()
			if err != nil || len(out) > 0 {
				return n.member.Name + ": " + string(out), err
			}
		}
		return "", nil
	})
	return err
}
