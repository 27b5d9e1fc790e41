package wireguard

import (
	"io/fs"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestAnUnwritableKeyFileIsNamed(t *testing.T) {
	const keyFile = "/proc/key" // not even root can create it
	_, err := MakeKey(keyFile)

	var failure *fs.PathError
	require.ErrorAs(t, err, &failure)
	require.Equal(t, keyFile, failure.Path)
}
