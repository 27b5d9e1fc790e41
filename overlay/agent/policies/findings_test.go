package policies

import (
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/reconcile"
)

func TestMissingCountersAreOnlyAMinorFinding(t *testing.T) {
	invalid, uncounted := reconcile.Finding{Code: "invalid"}, reconcile.Finding{Code: "uncounted"}
	faults, missingModules := splitProblems([]error{invalid, fmt.Errorf("%w: %w", uncounted, errors.ErrUnsupported)})
	require.Equal(t, reconcile.Findings{invalid}, faults)
	require.Equal(t, reconcile.Findings{uncounted}, missingModules)
}
