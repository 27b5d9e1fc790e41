package text

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/reconcile"
)

func TestFlattenSplitsJoinedErrorsOnly(t *testing.T) {
	a, b, c := errors.New("a"), errors.New("b"), errors.New("c")
	both := fmt.Errorf("%w, %w", a, b)
	around := fmt.Errorf("around: %w", errors.Join(a, b))
	assert.Empty(t, Flatten(nil))
	assert.Equal(t, []error{a}, Flatten(a))
	assert.Equal(t, []error{a, b, c}, Flatten(errors.Join(errors.Join(a, b), c)))
	assert.Equal(t, []error{both}, Flatten(both), "it has more text than its parts")
	assert.Equal(t, []error{around, c}, Flatten(errors.Join(around, c)), "so does an error that wraps them")
}

// hostile has an escape sequence, its form in C1, a change of direction, a tag character and a line break.
const hostile = "\x1b[31m\u009b\u202e\U000e0001\r\x7f\nforged"

func TestTerminalKeepsJSON(t *testing.T) {
	var out strings.Builder
	require.NoError(t, json.NewEncoder(Terminal{&out}).Encode("ä"+hostile))
	var back string
	require.NoError(t, json.Unmarshal([]byte(out.String()), &back))
	require.Equal(t, "ä"+hostile, back)
	require.Equal(t, `ä\xff\n\u0009`, OneLine("ä\xff\n\t"))
}

func TestErrorsKeepTheirCodeAndText(t *testing.T) {
	own := reconcile.Finding{Code: "own", Subject: "eth0", Message: "is down", Fix: "set it up"}
	err := errors.Join(errors.New("plain"), fmt.Errorf("link: %w", own), fmt.Errorf("%w (soon)", own))
	assert.Equal(t, reconcile.Findings{
		{Code: "default", Subject: "part", Message: "plain"},
		{Code: "own", Subject: "eth0", Message: "link: is down", Fix: "set it up"},
		{Code: "own", Subject: "eth0", Message: "is down; set it up (soon)"},
	}, Findings("default", "part", nil, err))
}
