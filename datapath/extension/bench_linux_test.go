package extension_test

import (
	"fmt"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// BenchmarkRegenerate loads 200 attachments with 3 extensions again, one after the other. The peer is "plain", in
// which each extension loads its program for each attachment, as with Cilium. The limit is "none", without extensions.
// Times include the work of the extensions and the removal of the old generations.
func BenchmarkRegenerate(b *testing.B) {
	testenv.BPF(b)
	modes := []string{"none", "linked"}
	if must(attach.Probe())(b).Freplace == nil {
		modes = append(modes, "slots", "plain")
	}
	for _, mode := range modes {
		b.Run(mode, func(b *testing.B) {
			r := newRig(b, extension.Options{Interval: 500 * time.Millisecond})
			r.link = mode == "linked"
			for i := 0; i < 3 && mode != "none"; i++ {
				r.add(fmt.Sprint(i), extension.Always, &script{Uniform: true, Plain: mode == "plain"})
			}
			r.regenerate()
			first := r.costs()
			for b.Loop() {
				r.regenerate()
			}
			for unit, total := range r.costs() {
				b.ReportMetric((total-first[unit])/float64(b.N), unit+"/op")
			}
			b.ReportMetric(first["calls"], "first-calls")
			b.ReportMetric(first["passes"], "first-passes")
		})
	}
}

func (r *rig) regenerate() {
	n := 200
	if inGuest() {
		n = min(n, testenv.Scale(r.t, 20))
	}
	for i := range n {
		require.NoError(r.t, r.attach(fmt.Sprint(i)))
	}
	r.collection(fmt.Sprint(n - 1)).Close() // it waits for the removal
}

// costs counts a pass of the verifier for each collection and each call for a slot, because both have one program.
func (r *rig) costs() map[string]float64 {
	var usage syscall.Rusage
	require.NoError(r.t, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	s := r.Status()
	costs := map[string]float64{
		"cpu-ms": float64(usage.Utime.Nano()+usage.Stime.Nano()) / 1e6, "passes": float64(s.Loads), "calls": 0,
	}
	for _, e := range s.Extensions {
		costs["calls"] += float64(e.Prepare.Count + e.Instrument.Count)
		if !r.link {
			costs["passes"] += float64(e.Instrument.Count)
		}
	}
	return costs
}

// BenchmarkInGuest runs BenchmarkRegenerate on a kernel with slots. The machine is emulated, so only ratios count,
// and it has 20 attachments for each unit of CNIKIT_SCALE, up to 200.
func BenchmarkInGuest(b *testing.B) {
	testenv.Guest(b)
	o := guest.Options{
		Kernel: "6.12", Program: testenv.BuildTest(b),
		Args: []string{"-test.run=^$", "-test.bench=Regenerate", "-test.benchtime=1x"},
	}
	o.Env, o.Timeout = []string{fmt.Sprint("CNIKIT_SCALE=", testenv.Scale(b, 1))}, 30*time.Minute
	for b.Loop() {
		result := must(guest.Run(b, o))(b)
		fmt.Printf("%s", result.Output)
		require.Zero(b, result.Status)
	}
}
