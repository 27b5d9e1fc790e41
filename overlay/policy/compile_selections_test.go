package policy

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

func repeated[T any](n int, item func(i int) T) []T {
	all := make([]T, n)
	for i := range all {
		all[i] = item(i)
	}
	return all
}

// absent returns a selector that matches all pods of the tests, but only after n comparisons.
func absent(n int) Selector {
	return repeated(n, func(i int) Requirement { return Requirement{Key: fmt.Sprint("x", i), Operator: DoesNotExist} })
}

func TestLabelsHaveExactlyTheirKeys(t *testing.T) {
	labels := map[string]string{}
	for _, key := range []string{"b", "", "ab", "a", "example.com/c", "z"} {
		labels[key] = key[:len(key)/2]
		packed := NewLabels(labels)
		for _, asked := range []string{"", "a", "aa", "ab", "b", "example.com/c", "z", "zz"} {
			want, exists := labels[asked]
			value, found := packed.Get(asked)
			require.Equal(t, []any{want, exists}, []any{value, found}, "%q in %v", asked, labels)
		}
	}
}

func TestALongSelectorFollowsLabelsAndEdits(t *testing.T) {
	c := shop()
	c.Policies[0].Pods = append(absent(longSelector), app("db")...)
	e := enforcerOf(t, c)
	require.False(t, e.Rules().admits(other, db))

	e.Sink().Pods.Set(podAt(db, "other"))
	require.True(t, e.Rules().admits(other, db))

	c.Policies[0].Pods = append(absent(longSelector), app("other")...)
	e.Sink().Policies.Set(c.Policies...)
	require.False(t, e.Rules().admits(outside, db))
	require.True(t, e.Rules().admits(outside, web))

	c.Policies[0].Pods = append(absent(longSelector), Requirement{Key: "app", Operator: "Near"})
	e.Sink().Policies.Set(c.Policies...)
	require.False(t, e.Rules().admits(outside, web), "an invalid selector isolates its namespace")
}
