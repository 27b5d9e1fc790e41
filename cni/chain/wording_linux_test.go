package chain

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
)

// go-cni, and runtimes that were ported from it, take a DEL error with these words for a success.
const wordsOfSuccess = "not found|no such file or directory"

func TestFailedDelDoesNotPassForSuccess(t *testing.T) {
	l := conflist(t, "1.0.0", "a")
	del := func(t *testing.T, program string) error {
		k := newKit(t, true, nil)
		if program != "" {
			require.NoError(t, os.WriteFile(filepath.Join(k.dir, "scripted-a"), []byte(program), 0o700))
		}
		err := k.Del(t.Context(), l, pod())
		require.Error(t, err)
		return err
	}

	for name, program := range map[string]string{
		"the plugin is missing":      "",
		"its interpreter is missing": "#!/absent\n",
		"its script lacks a command": "#!/bin/sh\necho 'jq: not found' >&2; exit 127\n",
	} {
		t.Run(name, func(t *testing.T) { assert.NotRegexp(t, wordsOfSuccess, del(t, program).Error()) })
	}

	t.Run("a built-in plugin fails", func(t *testing.T) {
		k := newKit(t, false, map[string]script{"a": {cni.CommandDel: {Code: cni.CodeIO, Msg: "table not found"}}})
		err := k.Del(t.Context(), l, pod())
		require.ErrorContains(t, err, "table missing")
		assert.Equal(t, cni.CodeIO, cni.AsError(err).Code)
	})
	t.Run("the network is missing", func(t *testing.T) {
		_, err := LoadNetwork(t.TempDir(), "net")
		require.ErrorIs(t, err, ErrNetworkNotFound)
		assert.NotRegexp(t, wordsOfSuccess, err.Error())
	})
	t.Run("an executable's own answer stays", func(t *testing.T) { // its pods may be undeletable otherwise
		const program = "#!/bin/sh\necho '{\"code\": 999, \"msg\": \"Link not found\"}'; exit 1\n"
		require.ErrorContains(t, del(t, program), "Link not found")
	})
}
