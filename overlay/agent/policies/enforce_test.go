package policies

import (
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestMissingCountersAreOnlyAnAdvisory(t *testing.T) {
	invalid, uncounted := errors.New("invalid policy"), fmt.Errorf("not counted: %w", errors.ErrUnsupported)
	faults, missingModules := splitProblems([]error{invalid, uncounted})
	require.Equal(t, []string{invalid.Error()}, faults)
	require.Equal(t, []string{uncounted.Error()}, missingModules)
}
