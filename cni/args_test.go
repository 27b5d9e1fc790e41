package cni

import (
	"strings"
	"testing"

	"github.com/containernetworking/cni/pkg/types"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestParseArgs(t *testing.T) {
	for name, c := range map[string]struct {
		s    string
		want Args
	}{
		"empty":                     {"", nil},
		"order is kept":             {"B=1;A=2", Args{{"B", "1"}, {"A", "2"}}},
		"a value may contain '='":   {"A=b=c==", Args{{"A", "b=c=="}}},
		"empty value":               {"A=", Args{{"A", ""}}},
		"trailing separator":        {"A=1;", Args{{"A", "1"}}},
		"empty pieces":              {";;A=1;;B=2", Args{{"A", "1"}, {"B", "2"}}},
		"the same key twice, kept":  {"A=1;A=2", Args{{"A", "1"}, {"A", "2"}}},
		"space is part of the text": {" A = 1 ", Args{{" A ", " 1 "}}},
	} {
		t.Run(name, func(t *testing.T) {
			args, err := ParseArgs(c.s)
			require.NoError(t, err)
			assert.Equal(t, c.want, args)
			again, err := ParseArgs(args.String())
			require.NoError(t, err)
			assert.Equal(t, args, again)
		})
	}
	for _, s := range []string{"A", "=1", "A=1;B"} {
		_, err := ParseArgs(s)
		assert.ErrorContains(t, err, "is not KEY=value", s)
	}
}

func TestArgsGet(t *testing.T) {
	args := Args{{"A", "1"}, {"A", "2"}, {"B", ""}}
	value, ok := args.Get("A")
	assert.True(t, ok)
	assert.Equal(t, "1", value)
	value, ok = args.Get("B")
	assert.True(t, ok)
	assert.Empty(t, value)
	_, ok = args.Get("a")
	assert.False(t, ok)
}

func TestArgsValidate(t *testing.T) {
	assert.NoError(t, Args{{"A", "b=c"}}.Validate())
	for _, args := range []Args{
		{{"", "1"}}, {{"A=", "1"}}, {{"A;B", "1"}}, {{"A", "1;K8S_POD_NAME=other"}}, {{"A", "1\x00"}},
	} {
		assert.Error(t, args.Validate(), "%q", args)
	}
}

// A delegate that reads its arguments like the reference plugins accepts arguments that are
// not for it.
func TestArgsForOthers(t *testing.T) {
	for given, want := range map[string]string{
		"":                                    "",
		"IgnoreUnknown=1":                     "",
		"IP=10.0.0.5":                         "IgnoreUnknown=1;IP=10.0.0.5",
		"MAC=02:00:00:00:00:05":               "IgnoreUnknown=1;MAC=02:00:00:00:00:05",
		"MAC=x;IP=10.0.0.5;":                  "IgnoreUnknown=1;MAC=x;IP=10.0.0.5",
		"IgnoreUnknown=1;K8S_POD_NAME=a":      "IgnoreUnknown=1;K8S_POD_NAME=a",
		"IgnoreUnknown=0;MAC=x":               "IgnoreUnknown=1;MAC=x",
		"MAC=x;IgnoreUnknown=false":           "IgnoreUnknown=1;MAC=x",
		"IgnoreUnknown=1;A=1;IgnoreUnknown=0": "IgnoreUnknown=1;A=1",
		"IgnoreUnknown=junk;;A=1;=2;junk":     "IgnoreUnknown=1;A=1", // on DEL, which must not be refused
	} {
		t.Run(given, func(t *testing.T) {
			args := delegateArgs(given)
			assert.Equal(t, want, args)
			var known struct {
				types.CommonArgs
				IP types.UnmarshallableString
			}
			require.NoError(t, types.LoadArgs(args, &known))
			assert.Equal(t, strings.Contains(given, "IP="), known.IP != "")
		})
	}
}

func FuzzParseArgs(f *testing.F) {
	f.Add("A=1;B=2;")
	f.Add("=;")
	f.Fuzz(func(t *testing.T, s string) {
		args, err := ParseArgs(s)
		if err != nil {
			return
		}
		again, err := ParseArgs(args.String())
		require.NoError(t, err)
		require.Equal(t, args, again)
	})
}
