package extension_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath/extension"
)

func TestStaticRefusesAnUnknownPolicy(t *testing.T) {
	_, err := extension.NewHost(extension.Options{
		Root:    "/sys/fs/bpf/acme",
		Sources: []extension.Source{extension.Static{{Name: "meter", Socket: "/run/meter.sock", Policy: "Sometimes"}}},
	})
	require.EqualError(t, err,
		`create extension host: extension "meter": the policy is "Sometimes": use Always, Eventually or BestEffort`)
}
