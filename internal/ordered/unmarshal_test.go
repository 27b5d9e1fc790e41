package ordered

import (
	"encoding/json"
	"net/netip"
	"reflect"
	"testing"

	"github.com/stretchr/testify/require"
)

type (
	inner struct {
		A int
		B *string `json:"b,omitempty"`
	}
	// counted counts the calls of its decoder.
	counted struct{ Calls int }
	hidden  struct{ H []int }

	usual struct {
		hidden
		Inner   inner           `json:"inner"`
		Pointer *inner          `json:"pointer"`
		List    []inner         `json:"list"`
		Map     map[string]int  `json:"cni.dev/map"`
		Any     any             `json:"any"`
		Raw     json.RawMessage `json:"raw"`
		Addr    netip.Addr      `json:"addr"`
		Own     counted         `json:"own"`
		Omitted int             `json:"-"`
		K       bool
		private int
	}
	competing struct {
		inner
		Lower int `json:"a"`
	}
	quoted struct {
		A int `json:"a,string"`
	}
	// Shared is exported, because package json cannot allocate other embedded types.
	Shared    struct{ A int }
	byPointer struct{ *Shared }
	tagged    struct {
		Shared `json:"inner"`
	}
	inheriting struct{ Own struct{ counted } }
	oddKey     struct {
		A int `json:"-,"` //nolint:staticcheck // the key is a dash
	}
)

func (c *counted) UnmarshalJSON([]byte) error {
	c.Calls++
	return nil
}

const full = `{"h":[1],"inner":{"a":1,"b":"x"},"pointer":{"A":2},"list":[{"a":3}],"cni.dev/map":{"x":4},"any":[5],"raw":[ 6 ],
	"addr":"::7","own":8,"Omitted":9,"-":10,"\u212a":true,"private":11,"unknown":{}}`

func addTexts(f *testing.F) {
	for _, text := range []string{
		full, ``, `null`, `[]`, `1`, ` { } `, `{"a":1}`, `{"A":1,"a":2}`, `{"a":"1"}`, `{"a":1}x`, `{"a":1,}`, `{"inner":null,"raw":null,"own":null,"pointer":null}`,
		`{"inner":{"a":1},"INNER":{"b":""},"own":1,"own":{"Calls":5}}`, `{"h":[1,2],"h":[3],"cni.dev/map":{"x":1},"cni.dev/map":{"y":2}}`,
		`{"k":1,"inner":{"a":2}}`, `{"addr":"x","k":true}`, `{"inner":[]}`, "{\"\" :\t\"\\\\\",\n\"\\\":,}\":[{\"]\":1}, \"}\"] }", "{\"\xff\":\"\xff\"}",
		`"plain"`, `"\u00e4\n"`, `"a"b"`, `"`, ` "a"`, "\"\xff\"", "\"\x01\"", "\v{}",
	} {
		f.Add([]byte(text))
	}
}

func requireSame[T any](t *testing.T, data []byte) {
	var want T
	wantErr := json.Unmarshal(data, &want)
	got, err := Unmarshal[T](data)
	require.Equal(t, wantErr, err, "%T", want)
	require.Equal(t, want, got)
}

func FuzzUnmarshalEqualsPackageJSON(f *testing.F) {
	addTexts(f)
	f.Fuzz(func(t *testing.T, data []byte) {
		for _, same := range []func(*testing.T, []byte){
			requireSame[usual], requireSame[*usual], requireSame[competing], requireSame[quoted], requireSame[byPointer], requireSame[tagged],
			requireSame[inheriting], requireSame[oddKey], requireSame[counted], requireSame[map[string]any], requireSame[any],
		} {
			same(t, data)
		}
	})
}

func TestAUsualStructIsDecodedByMembers(t *testing.T) {
	var v usual
	require.True(t, byMembers([]byte(full), reflect.ValueOf(&v).Elem()))
	require.True(t, v.K)
	require.Zero(t, v.private)
}

func FuzzParseEqualsPackageJSON(f *testing.F) {
	addTexts(f)
	f.Fuzz(func(t *testing.T, data []byte) {
		want, wantErr := decode(data)
		got, err := Parse(data)
		require.Equal(t, wantErr, err)
		require.Equal(t, want, got)

		var value any
		_ = json.Unmarshal(data, &value)
		wantText, isText := value.(string)
		text, ok := Unquote(data)
		require.Equal(t, isText, ok)
		require.Equal(t, wantText, text)
	})
}

func TestMembersDoNotShareMemory(t *testing.T) {
	data := []byte(`{"a":1,"b":2}`)
	o, err := Parse(data)
	require.NoError(t, err)
	clear(data)
	_ = append(o[0].Value, "000000"...)
	require.Equal(t, map[string]json.RawMessage{"a": []byte("1"), "b": []byte("2")}, o.Map())
}
