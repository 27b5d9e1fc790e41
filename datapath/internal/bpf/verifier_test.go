package bpf

import (
	"fmt"
	"io/fs"
	"slices"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestReasonWithAndWithoutReport(t *testing.T) {
	trace := []string{"0: (b7) r1 = 0", "1: (85) call bpf_map_lookup_elem#1", "R1 type=scalar expected=map_ptr"}
	report := []string{"", "Verification failed: Call Type Safety", "", "Causal path:", "  insn 0", ""}
	statistics := []string{"processed 2 insns (limit 1000000)"}

	for _, log := range [][]string{slices.Concat(trace, statistics), slices.Concat(trace, report, statistics)} {
		assert.Equal(t, trace, TrimLog(log))

		err := WithReason(fmt.Errorf("program p: %w", &ebpf.VerifierError{Cause: fs.ErrPermission, Log: slices.Clone(log)}))
		assert.Regexp(t, "^program p: .*R1 type=scalar expected=map_ptr", err.Error())

		var refused *ebpf.VerifierError
		require.ErrorAs(t, err, &refused)
		assert.Equal(t, log, refused.Log)
	}
}
