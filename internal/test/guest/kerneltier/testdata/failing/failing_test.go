package failing

import (
	"os"
	"testing"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// The test fails only after it has written a file beside its source in a guest that no variable reveals.
func TestFailsInAGuest(t *testing.T) {
	testenv.NetAdmin(t)
	_, err := os.Stat("/guest/program")
	untold := os.Getenv("CNIKIT_GUEST") == "" && os.Getenv("CNIKIT_KERNEL") == ""
	if err == nil && untold && os.WriteFile("written", nil, 0o600) == nil {
		t.Error("as expected")
	}
}
