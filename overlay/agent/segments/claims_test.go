package segments

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func nameOf(t *testing.T, s *Set, vni int) string {
	name, err := s.NameOf(vni)
	require.NoError(t, err)
	return name
}

func TestAgeAndThenTheNameDecide(t *testing.T) {
	s := New(Options{})
	s.Replace(map[string]Segment{
		"a": {VNI: 1}, "b": {VNI: 1}, "c": {VNI: 1, Created: time.Unix(2, 0)},
		"d": {VNI: 1, Created: time.Unix(1, 0)}, "e": {VNI: 1, Created: time.Unix(1, 0).UTC()},
		"": {VNI: 1, Created: time.Unix(0, 0)}, "negative": {VNI: -1},
	})

	for _, want := range []string{"d", "e", "c", "a", "b", ""} {
		require.Equal(t, want, nameOf(t, s, 1))
		s.Amend(nil, []string{want})
	}
	assert.Empty(t, nameOf(t, s, -1))
}

// An agent that has followed each change must agree with one that has just started.
func TestTheHoldersDoNotDependOnTheHistory(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	following, all := New(Options{}), map[string]Segment{}
	following.Replace(nil)
	for range 2000 {
		changed, deleted := fmt.Sprint(random.IntN(8)), fmt.Sprint(random.IntN(16))
		delete(all, deleted)
		all[changed] = Segment{VNI: random.IntN(4), Created: time.Unix(random.Int64N(3), 0)}
		following.Amend(map[string]Segment{changed: all[changed]}, []string{deleted})

		fresh := New(Options{})
		fresh.Replace(all)
		for vni := range 4 {
			require.Equal(t, nameOf(t, fresh, vni), nameOf(t, following, vni))
		}
	}
}
