package failing

import (
	"os"
	"testing"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// The test fails only after it has written a file beside its source in a guest.
func TestFailsInAGuest(t *testing.T) {
	testenv.NetAdmin(t)
	if os.Getenv("CNIKIT_GUEST") != "" && os.WriteFile("written", nil, 0o600) == nil {
		t.Error("as expected")
	}
}
