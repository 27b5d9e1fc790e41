package cni

import (
	"log/slog"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestPanicInStandardLibraryNamesCaller(t *testing.T) {
	for name, fn := range map[string]func() error{
		"net/netip": func() error { _ = netip.Addr{}.As4(); return nil },
		"strings":   func() error { new(strings.Builder).Grow(-1); return nil },
	} {
		var e *Error
		require.ErrorAs(t, recoverPanic(slog.New(slog.DiscardHandler), fn), &e, name)
		assert.Contains(t, e.Details, "handler_internal_test.go:", name)
	}
}

func TestInStandardLibrary(t *testing.T) {
	for function, want := range map[string]bool{
		"runtime.gopanic":                    true,
		"internal/runtime/maps.(*Map).Put":   true,
		"slices.Max[...]":                    true,
		"main.add":                           false,
		"myplugin.Add":                       false,
		"myplugin/routes.Add":                false,
		"example.com/acme/routes.(*Set).Add": false,
	} {
		assert.Equal(t, want, inStandardLibrary(function, "myplugin"), function)
	}
}
