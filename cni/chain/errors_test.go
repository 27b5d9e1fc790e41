package chain

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/containernetworking/cni/pkg/types"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
)

// A meta plugin on skel reports the code of the types.Error that it finds.
func TestPluginErrorAsTypesError(t *testing.T) {
	const prefix = "ADD network net: plugin scripted-a (plugins[0]): "
	l := conflist(t, "1.0.0", "a")
	for name, c := range map[string]struct {
		cause error
		code  uint
		msg   string
	}{
		"the plugin's own": {&cni.Error{Code: 101, Msg: "pool is full"}, 101, "pool is full"},
		"a timeout":        {context.DeadlineExceeded, 11, prefix + "context deadline exceeded"},
		"a missing plugin": {cni.ErrPluginNotFound, 7, prefix + "plugin missing"},
	} {
		var theirs *types.Error
		require.ErrorAs(t, fmt.Errorf("attach: %w", l.failure(cni.CommandAdd, 0, c.cause)), &theirs, name)
		assert.Equal(t, types.NewError(c.code, c.msg, ""), theirs, name)
	}

	var theirs *types.Error
	assert.NotErrorAs(t, l.failure(cni.CommandAdd, 0, errors.New("no code")), &theirs)
}
