package packetcost

import (
	"cmp"
	"encoding/json"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/guest/kernels"
	"github.com/cnikit/cnikit/internal/test/guest/wire"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

var (
	rowsFlag     = flag.String("rows", "", "measure only these rows, separated by commas, and flannel")
	roundsFlag   = flag.Int("rounds", 0, "number of rounds (default: 101, in a guest 7)")
	agentFlag    = flag.String("agent-flags", "", "more flags for each agent, separated by spaces")
	programsFlag = flag.String("programs", "", "directory with cnikit-agent and cnikit-bridge (default: build them)")
)

// A row is a way to connect two nodes.
type row struct {
	name  string
	setUp func(*cluster)
}

// These rows are the bounds. The ratios are relative to the first.
const (
	baseRow  = "flannel"
	nodesRow = "nodes"
)

const twinRow = "twin"

func rows() []row {
	return []row{
		{baseRow, (*cluster).withPlainSegment},
		{twinRow, (*cluster).likeFlannel}, // shows the error of the method
		{"default", agents()},
		{"ptp", agents(ptpFlag)},
		{"isolated", isolated(agents())},
		{"isolated-ptp", isolated(agents(ptpFlag))},
		{"flowtable", agents(flowtableFlag)}, // it leaves isolated pods out
		{"flowtable-ptp", agents(flowtableFlag, ptpFlag)},
		{"host-gw", (*cluster).likeHostGateway},
		{"direct", agents(directFlag)},
		{"direct-ptp", agents(directFlag, ptpFlag)},
		{"direct-isolated-ptp", isolated(agents(directFlag, ptpFlag))},
		{segmentsRow, (*cluster).withSegmentsAgent},
		{nodesRow, func(*cluster) {}},
	}
}

// selectRows returns the rows that the flag names.
func selectRows(t testing.TB) []row {
	all := rows()
	if *rowsFlag == "" {
		return all
	}
	var known []string
	for _, r := range all {
		known = append(known, r.name)
	}
	wanted := append(strings.Split(*rowsFlag, ","), baseRow)
	for _, name := range wanted {
		if !slices.Contains(known, name) {
			t.Fatalf("-rows: %q is not a row; use %s", name, strings.Join(known, ", "))
		}
	}
	return slices.DeleteFunc(all, func(r row) bool { return !slices.Contains(wanted, r.name) })
}

// A result has the costs of a path, by the name of the load.
type result struct {
	Place, Row   string
	Ratios, Cost map[string]float64 // relative to the base row; in nanoseconds, which are instructions in a guest
}

// measure sets the rows up, and runs each load on all their paths. A round has 1/shrink of the usual operations.
func measure(t testing.TB, rows []row, rounds, shrink int) []result {
	var paths []*path
	for _, r := range rows {
		c := newCluster(t, r.name)
		r.setUp(c)
		if c.unsupported != "" {
			t.Logf("row %s is left out: %s", r.name, c.unsupported)
			continue
		}
		paths = append(paths, c.paths()...)
	}
	slices.SortStableFunc(paths, func(a, b *path) int { return cmp.Compare(a.place, b.place) })
	results := make([]result, len(paths))
	for i, p := range paths {
		results[i] = result{p.place, p.row, map[string]float64{}, map[string]float64{}}
	}
	for _, l := range loads() {
		costs := takeTurns(t, paths, l, rounds, max(l.batch/shrink, 1))
		for i, p := range paths {
			base := slices.IndexFunc(paths, func(o *path) bool { return o.place == p.place && o.row == baseRow })
			ratios := make([]float64, rounds)
			for round := range ratios {
				ratios[round] = costs[i][round] / costs[base][round]
			}
			results[i].Ratios[l.name], results[i].Cost[l.name] = median(ratios), median(costs[i])
		}
	}
	return results
}

// takeTurns returns the cost of an operation for each path and round. The order of the paths changes with each round.
func takeTurns(t testing.TB, paths []*path, l load, rounds, batch int) [][]float64 {
	costs, operations := make([][]float64, len(paths)), make([]operation, len(paths))
	for i, p := range paths {
		var err error
		operations[i], err = l.open(p)
		require.NoError(t, err, "%s, %s", p, l.name)
	}
	for range rounds {
		for _, i := range rand.Perm(len(paths)) {
			cost, err := paths[i].cost(operations[i], l.lead, batch)
			require.NoError(t, err, "%s, %s", paths[i], l.name)
			costs[i] = append(costs[i], cost)
		}
	}
	return costs
}

func median(values []float64) float64 { return slices.Sorted(slices.Values(values))[len(values)/2] }

// report prints a line for each path: the costs for the base row, and the ratios for the others.
func report(b *testing.B, results []result, unit string) {
	for _, r := range results {
		b.Run(r.Place+"/"+r.Row, func(b *testing.B) {
			b.ReportMetric(0, "ns/op")
			for name, ratio := range r.Ratios {
				if r.Row == baseRow {
					b.ReportMetric(r.Cost[name], name+"-"+unit)
				} else {
					b.ReportMetric(ratio, name+"-ratio")
				}
			}
		})
	}
}

func BenchmarkPacketTime(b *testing.B) {
	results := measure(b, selectRows(b), cmp.Or(*roundsFlag, 101), 1)
	for _, r := range results {
		if r.Row == nodesRow && r.Ratios["trip"] > 0.9 {
			b.Fatal("the CPU time of a thread lacks the path of its packets on this kernel; use -bench PacketInstructions")
		}
	}
	report(b, results, "ns")
}

const (
	guestKernel = "6.12"
	resultsFile = "results.json"
)

func BenchmarkPacketInstructions(b *testing.B) {
	testenv.Tool(b, "qemu-system-x86_64")
	_, err := kernels.Find(guestKernel)
	testenv.Need(b, "another kernel", err)
	for _, r := range selectRows(b) { // The guest does not build.
		switch r.name {
		case baseRow, twinRow:
		case segmentsRow:
			testenv.Build(b, segmentsProgram)
		default:
			programs(b)
		}
	}
	ran, err := guest.Boot(b.Context(), b.TempDir(), guest.Options{
		Kernel: guestKernel, Modules: []string{"br_netfilter"}, Host: true, Memory: 2048, Timeout: time.Hour,
		Program: testenv.BuildTest(b), Args: []string{
			"-test.run=^TestMeasureInGuest$", "-rows=" + *rowsFlag, fmt.Sprint("-rounds=", cmp.Or(*roundsFlag, 7)),
			"-agent-flags=" + *agentFlag, "-programs=" + *programsFlag,
		},
	})
	require.NoError(b, err)
	require.Zero(b, ran.Status, "%s", ran.Output)
	var results []result
	require.NoError(b, json.Unmarshal(ran.Files[resultsFile], &results))
	report(b, results, "instructions")
}

// TestMeasureInGuest is the guest's part of [BenchmarkPacketInstructions]. Instructions vary little, so short rounds
// suffice.
func TestMeasureInGuest(t *testing.T) {
	testenv.InGuest(t)
	text, err := json.Marshal(measure(t, selectRows(t), cmp.Or(*roundsFlag, 1), 2))
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(os.Getenv(wire.OutVariable), resultsFile), text, 0o600))
}

// hasFlowtables asks the kernel, not the agent.
func hasFlowtables(t *testing.T) bool {
	const rule = "add table inet t; add flowtable inet t f { hook ingress priority 0; }; add chain inet t c; " +
		"add rule inet t c fib saddr . iif oif exists flow add @f"
	return !testenv.Before(6, 1) && newHost(t).ns.Command(t.Context(), testenv.Tool(t, "nft"), rule).Run() == nil
}

// Each load fails unless its data arrives, and each row checks that it does the work for which it is charged.
func TestRowsCarryTraffic(t *testing.T) {
	testenv.Long(t)
	selected := selectRows(t)
	var measured []string
	for _, r := range measure(t, selected, 1, 100) {
		require.Len(t, r.Cost, len(loads()))
		measured = append(measured, r.Place+"/"+r.Row)
	}
	for _, r := range selected {
		if strings.HasPrefix(r.name, "flowtable") && !hasFlowtables(t) {
			continue
		}
		require.Contains(t, measured, across+"/"+r.name)
		if r.name == segmentsRow {
			require.Subset(t, measured, []string{segmentAcross + "/" + r.name, segmentLocal + "/" + r.name})
		}
		if r.name != nodesRow {
			require.Subset(t, measured, []string{service + "/" + r.name, local + "/" + r.name})
		}
	}
}
