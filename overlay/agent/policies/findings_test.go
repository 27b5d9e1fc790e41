package policies

import (
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/reconcile"
)

func TestMissingCountersAreOnlyAnAdvisory(t *testing.T) {
	invalid, uncounted := reconcile.Finding{Code: "invalid"}, reconcile.Finding{Code: "uncounted"}
	found := problemFindings([]error{invalid, fmt.Errorf("%w: %w", uncounted, errors.ErrUnsupported)})
	require.Equal(t, reconcile.Findings{invalid, {Level: reconcile.Advisory, Code: "uncounted"}}, found)
}
