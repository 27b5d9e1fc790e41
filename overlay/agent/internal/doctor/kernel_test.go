package doctor

import (
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/reconcile"
)

func TestOnlyAMissingFeatureIsBlamedOnTheKernel(t *testing.T) {
	noModule := fmt.Errorf("kernel without nf_tables: %w", errors.ErrUnsupported)
	plan := reconcile.Plan{Targets: []reconcile.TargetPlan{
		{Name: "routes"},
		{Name: "conflist", Err: errors.New("permission denied")},
		{Name: "rules", Err: noModule},
		{Name: "more rules", Err: noModule},
		{Name: "key", Err: errors.New("is damaged")},
	}}

	found := unreadableTargets(plan, reconcile.Findings{{Code: codes.WireGuardKey, Message: "is damaged"}})
	require.Len(t, found, 2)
	assert.Contains(t, found[0].Message, "conflist")
	assert.Empty(t, found[0].Fix)
	assert.Contains(t, found[1].Message, "nf_tables")
	assert.Contains(t, found[1].Fix, "module")
}
