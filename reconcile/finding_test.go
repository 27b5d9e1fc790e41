package reconcile_test

import (
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/reconcile"
)

func TestLevelsInJSON(t *testing.T) {
	for level, name := range map[reconcile.Level]string{"": "warning", reconcile.Note: "note", "later": "later"} {
		encoded, err := json.Marshal(reconcile.Finding{Level: level})
		require.NoError(t, err)
		require.JSONEq(t, `{"level":"`+name+`","code":"","message":""}`, string(encoded))

		decoded := reconcile.Finding{Level: reconcile.Blocker}
		require.NoError(t, json.Unmarshal(encoded, &decoded))
		require.Equal(t, level, decoded.Level)
	}
}
