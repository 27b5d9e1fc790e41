package state_test

import (
	"io/fs"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/state"
)

// A runtime repeats STATUS every few seconds, and shows its error in the Node's condition.
func TestALastingFailureKeepsItsText(t *testing.T) {
	request := &cni.Request[struct{}]{}
	request.Network = "pods"
	store := state.Of(request, state.Options[int]{Dir: "/proc"}) // not even root can create a file there

	err := store.Status()
	require.ErrorAs(t, err, new(*fs.PathError))
	require.EqualError(t, store.Status(), err.Error())
}
