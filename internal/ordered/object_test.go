package ordered

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestObjectKeepsOrderAndText(t *testing.T) {
	const text = `{"z":12345678901234567890,"a":"<b>","Name":1.50,"name":null,"in":{"y":[1, 2],"x":0}}`
	o, err := Parse([]byte(" " + text + "\n"))
	require.NoError(t, err)
	require.Equal(t, text, string(o.Encode()))
	require.Equal(t, "<b>", o.Text("a"))
	require.Empty(t, o.Text("z"), "a number is not a string")
	require.Nil(t, o.Get("name"), "null counts as absent")
	require.Nil(t, o.Get("missing"))

	changed := o.With("name", Quote("<n>")).With("new", []byte("1")).Without("IN", "x")
	require.Equal(t, `{"z":12345678901234567890,"a":"<b>","name":"<n>","new":1}`, string(changed.Encode()))
	require.Equal(t, text, string(o.Encode()), "the object itself stays")
	require.Equal(t, "{}", string(Object(nil).Encode()))
}

func TestGetTakesTheLast(t *testing.T) {
	o, err := Parse([]byte(`{"a":1,"a":2}`))
	require.NoError(t, err)
	require.Equal(t, "2", string(o.Get("a")))
}

func TestFoldAndRepeated(t *testing.T) {
	o, err := Parse([]byte(`{"TYPE":1,"A":2,"a":3,"Type":4}`))
	require.NoError(t, err)
	_, found := o.Repeated()
	require.False(t, found)
	folded := o.Fold("type", "x")
	require.Equal(t, `{"type":1,"A":2,"a":3,"type":4}`, string(folded.Encode()))
	m, found := folded.Repeated()
	require.True(t, found)
	require.Equal(t, Member{"type", []byte("4")}, m)
}

func TestParseRefuses(t *testing.T) {
	for text, members := range map[string]int{
		``: 0, `null`: 0, `[]`: 0, `"x"`: 0, `{`: 0, `{"a"}`: 0, `{1:2}`: 0,
		`{"a":1,}`: 1, `{"a":1 "b":2}`: 1, `{"a":1,"b":}`: 1, `{"a":1}}`: 1, `{"a":1}{}`: 1, `{"a":1} x`: 1,
	} {
		o, err := Parse([]byte(text))
		require.Error(t, err, text)
		require.Len(t, o, members, "the members before the fault of %s", text)
	}
}

func TestItems(t *testing.T) {
	for text, want := range map[string][]string{
		`[]`: nil, `[ ]`: nil, `null`: nil, `{"a":1}`: nil, `[1]`: {`1`},
		`[ "],\":" , {"a":[1,2]},[],null ]`: {`"],\":"`, `{"a":[1,2]}`, `[]`, `null`},
	} {
		var got []string
		for i, item := range Items([]byte(text)) {
			require.Len(t, got, i)
			got = append(got, string(item))
		}
		require.Equal(t, want, got, text)
	}
}

func TestUnquote(t *testing.T) {
	text, ok := Unquote([]byte(`"\u00e4\n"`))
	require.True(t, ok)
	require.Equal(t, "ä\n", text)
	for _, other := range []string{``, `null`, `1`, `"`, `["a"]`} {
		_, ok := Unquote([]byte(other))
		require.False(t, ok, other)
	}
}
