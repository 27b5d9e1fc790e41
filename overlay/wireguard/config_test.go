package wireguard_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/overlay/wireguard"
)

func TestFieldErrorMatchesThatOfPackageCNI(t *testing.T) {
	var field *cni.FieldError
	require.ErrorAs(t, wireguard.Config{Port: -1}.Validate(), &field)
	require.Equal(t, "port", field.Key)
	require.Equal(t, -1, field.Value)
}
