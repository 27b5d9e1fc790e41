package guest

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestOnlyACrashBeforeTheProgramIsRetried(t *testing.T) {
	const (
		early = "[    3.145285] Modules linked in:\r\n[    3.145285] CR2: 0000000000000000\r\n"
		late  = "[    9.145285] Modules linked in: veth\r\n"
	)
	for name, c := range map[string]struct {
		console, output string
		retried         bool
	}{
		"oops during the boot":      {console: early, retried: true},
		"oops after a module":       {console: late},
		"oops after the first test": {console: early, output: "=== RUN   TestAdd\n"},
		"no oops":                   {},
	} {
		m := &machine{dir: t.TempDir()}
		require.NoError(t, os.WriteFile(m.path(consoleFile), []byte(c.console), 0o600))
		require.NoError(t, os.WriteFile(m.path(outputFile), []byte(c.output), 0o600))
		require.Equal(t, c.retried, m.crashedWhileBooting(), name)
	}
}
