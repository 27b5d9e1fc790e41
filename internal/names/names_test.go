package names

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
)

// The kernel accepts interfaces with such a name, but a configuration or a result cannot
// contain it.
func TestInterfaceNotUTF8(t *testing.T) {
	assert.NotEmpty(t, Interface("\xff0"))
	assert.NotEmpty(t, NewInterface("\xff0"))
}

func TestIdentifier(t *testing.T) {
	for _, good := range []string{"a", "0", "pods", "4f1d2a", "Net_1.b-c", "a..", strings.Repeat("x", 300)} {
		assert.Empty(t, Identifier(good), "%q", good)
	}
	for _, bad := range []string{"", ".a", "..", "_a", "-a", "a/b", "a b", "a\n", "nötz", "a\x00"} {
		assert.NotEmpty(t, Identifier(bad), "%q", bad)
	}
}

func TestPlugin(t *testing.T) {
	for _, good := range []string{"bridge", "host-local", "my plugin", ".hidden", "größe", "a..b"} {
		assert.Empty(t, Plugin(good), "%q", good)
	}
	for _, bad := range []string{"", ".", "..", "/bin/sh", "../sh", `a\b`, "a\x00"} {
		assert.NotEmpty(t, Plugin(bad), "%q", bad)
	}
}

func TestIdentifierNamesTheCharacter(t *testing.T) {
	for name, want := range map[string]string{
		"büro": "contains 'ü'; ASCII", "Übung": "contains 'Ü'", "a网": "contains '网'", "b\xfcro": "is not UTF-8",
	} {
		assert.Contains(t, Identifier(name), want)
	}
}
