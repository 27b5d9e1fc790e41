package firewall

import (
	"fmt"
	"math"
	"os"
	"regexp"
	"strconv"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestLinkIndex(t *testing.T) {
	assert.EqualValues(t, 1, linkIndex("lo"))
	for _, name := range []string{"", "cnikit-absent", "a-name-that-is-too-long"} {
		assert.Equal(t, uint32(math.MaxUint32), linkIndex(name), name)
	}
}

// forks returns how many processes and threads the machine has started.
func forks(t *testing.T) int {
	t.Helper()
	stat, err := os.ReadFile("/proc/stat")
	require.NoError(t, err)
	count, err := strconv.Atoi(string(regexp.MustCompile(`processes (\d+)`).FindSubmatch(stat)[1]))
	require.NoError(t, err)
	return count
}

func TestGuestAnAbsentLinkStartsNoModprobe(t *testing.T) {
	testenv.InGuest(t) // where nothing else forks
	const lookups = 100

	before := forks(t)
	for i := range lookups {
		linkIndex(fmt.Sprint("absent", i))
	}
	require.Less(t, forks(t)-before, lookups/2, "Go and the kernel may start a few threads")
}

func TestInGuests(t *testing.T) {
	guest.Test(t, "^TestGuest", guest.Options{Kernel: guest.Usual})
}
