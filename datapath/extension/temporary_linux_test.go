package extension

import (
	"io/fs"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestErrorsOmitTemporaryNames(t *testing.T) {
	const dir = "/proc" // not even root can create a file there
	for what, attempt := range map[string]func() error{
		"socket": func() error {
			_, _, err := listen(filepath.Join(dir, SocketName))
			return err
		},
		"operation": func() error { return makeOperationDir(filepath.Join(dir, newUUID()), 0) },
	} {
		t.Run(what, func(t *testing.T) {
			err := attempt()
			require.ErrorIs(t, err, fs.ErrNotExist)
			require.EqualError(t, attempt(), err.Error())
		})
	}
}
