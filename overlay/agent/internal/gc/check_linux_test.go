package gc

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestAPodThatWeCannotEnterFailsItsCheck(t *testing.T) {
	if !testenv.OwnProcess(t) {
		return
	}
	pod, err := cnitest.NewNamespace()
	require.NoError(t, err)
	defer pod.Close()
	testenv.DropSysAdmin(t)

	result, reason := Settings{}.checkOne(t.Context(), nil, &attachment{cached: &chain.Cached{}, netns: pod.Path()})
	require.Equal(t, resultFailed, result)
	require.Contains(t, reason, "SYS_ADMIN")
}
