package cni_test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
)

// wrapper is a handler without a Plugin, as programs write them.
type wrapper func(context.Context, cni.Invocation) ([]byte, error)

func (w wrapper) Handle(ctx context.Context, inv cni.Invocation) ([]byte, error) { return w(ctx, inv) }

// adding returns a plugin with the given ADD.
func adding(add func(*request) *cni.Result) cni.Handler {
	p := testPlugin()
	p.Add = func(_ context.Context, r *request) (*cni.Result, error) { return add(r), nil }
	return p.Handler()
}

func addInvocation(config string) cni.Invocation {
	return cni.Invocation{
		Command: cni.CommandAdd, ContainerID: "c1", IfName: "eth0", NetNS: ownNetNS, Config: []byte(config),
	}
}

// richResult has every field, unknown keys at each level, and an address in IPv4-mapped form.
func richResult() *cni.Result {
	extra := func() map[string]json.RawMessage { return map[string]json.RawMessage{"x": []byte(`[1e400]`)} }
	index, table := 0, 7
	return &cni.Result{
		Interfaces: []cni.Interface{{Name: "eth0", MTU: 1400, Sandbox: "/ns", SocketPath: "/s", PCIID: "p", Extra: extra()}},
		IPs: []cni.IP{
			{Address: netip.MustParsePrefix("::ffff:10.0.0.5/120"), Interface: &index, Extra: extra()},
			{Address: netip.MustParsePrefix("10.0.1.5/24"), Gateway: netip.MustParseAddr("10.0.1.1")},
		},
		Routes: []cni.Route{{Dst: netip.MustParsePrefix("0.0.0.0/0"), Priority: 3, Table: &table, Extra: extra()}},
		DNS:    cni.DNS{Nameservers: []string{"10.0.0.1"}, Extra: extra()},
		Extra:  extra(),
	}
}

func TestAHandlerGetsTheResultThatAProcessWouldParse(t *testing.T) {
	for _, version := range cni.SupportedVersions() {
		var got *cni.Result
		chain := cni.Chain(adding(func(*request) *cni.Result { return richResult() }), adding(func(r *request) *cni.Result {
			got = r.PrevResult
			return got
		}))
		out, err := chain.Handle(t.Context(), addInvocation(network(version)))
		require.NoError(t, err)

		text, err := richResult().Encode(version)
		require.NoError(t, err)
		want, err := cni.ParseResult(text, version)
		require.NoError(t, err)
		require.Equal(t, want, got, version)
		require.Equal(t, string(text), string(out), version)
	}
}

func TestHandlersDoNotShareAResultsMemory(t *testing.T) {
	returned := richResult()
	spoil := func(r *cni.Result) {
		r.IPs[0].Address = netip.MustParsePrefix("192.0.2.1/24")
		r.Extra["x"][1] = '2'
	}

	// The second plugin runs twice with one prevResult.
	second := adding(func(r *request) *cni.Result {
		require.Equal(t, "10.0.0.5/24", r.PrevResult.IPs[0].Address.String())
		require.Equal(t, "[1e400]", string(r.PrevResult.Extra["x"]))
		spoil(r.PrevResult)
		return r.PrevResult
	})
	twice := wrapper(func(ctx context.Context, inv cni.Invocation) ([]byte, error) {
		spoil(returned)
		_, err := second.Handle(ctx, inv)
		require.NoError(t, err)
		return second.Handle(ctx, inv)
	})

	chain := cni.Chain(adding(func(*request) *cni.Result { return returned }), twice)
	_, err := chain.Handle(t.Context(), addInvocation(network("1.1.0")))
	require.NoError(t, err)
}

func TestAWrapperMayEditTheTextInPlace(t *testing.T) {
	replace := func(text []byte, from, to string) { copy(text[bytes.Index(text, []byte(from)):], to) }
	inner := adding(func(r *request) *cni.Result {
		require.Equal(t, "wan", r.Network)
		require.Equal(t, 1400, r.Config.MTU)
		return richResult()
	})
	editing := wrapper(func(ctx context.Context, inv cni.Invocation) ([]byte, error) {
		replace(inv.Config, `"lan"`, `"wan"`)
		replace(inv.Config, "1500", "1400")
		out, err := inner.Handle(ctx, inv)
		replace(out, "10.0.0.5", "10.0.0.6")
		return out, err
	})
	last := adding(func(r *request) *cni.Result {
		require.Equal(t, "10.0.0.6/24", r.PrevResult.IPs[0].Address.String())
		return r.PrevResult
	})

	_, err := cni.Chain(editing, last).Handle(t.Context(), addInvocation(network("1.1.0", `"mtu":1500`)))
	require.NoError(t, err)
}

func TestAnEditedConfigurationIsCheckedAgain(t *testing.T) {
	for edited, want := range map[string]string{
		`{"a":"1","a":"2"}`:   `labels.a="2": the key is given twice`,
		`{"a":"1"},"mtu":9`:   `mtu=9: the key is given twice`,
		"{\"a\":\"\xff\"}":    "not UTF-8",
		`{"a":"1"},"name":""`: `name=""`,
	} {
		editing := wrapper(func(ctx context.Context, inv cni.Invocation) ([]byte, error) {
			inv.Config = bytes.Replace(inv.Config, []byte(`{"a":"1"}`), []byte(edited), 1)
			return testPlugin().Handler().Handle(ctx, inv)
		})
		config := network("1.1.0", `"mtu":1500`, `"labels":{"a":"1"}`)
		_, err := cni.Chain(testPlugin().Handler(), editing).Handle(t.Context(), addInvocation(config))
		require.ErrorContains(t, err, want)
	}
}

// Parsing allocates for each key, so the allocations show how often it happens.
func TestFurtherHandlersDoNotParseTheRequestAgain(t *testing.T) {
	const keys = 1000
	members := make([]string, keys)
	for i := range members {
		members[i] = fmt.Sprintf(`"key%d":"value"`, i)
	}
	inv := addInvocation(network("1.1.0", `"other":{`+strings.Join(members, ",")+`}`))
	inv.Command = cni.CommandCheck

	result := &cni.Result{Routes: make([]cni.Route, keys)}
	for i := range result.Routes {
		result.Routes[i].Dst = netip.MustParsePrefix("10.0.0.0/8")
	}
	inv.Config = fmt.Appendf(inv.Config[:len(inv.Config)-1], `,"prevResult":%s}`, result)

	allocations := func(handlers ...cni.Handler) float64 {
		return testing.AllocsPerRun(3, func() {
			_, err := cni.Chain(handlers...).Handle(t.Context(), inv)
			require.NoError(t, err)
		})
	}
	h := testPlugin().Handler()
	one, four := allocations(h), allocations(h, h, h, h)
	require.Greater(t, one, float64(keys))
	require.Less(t, four-one, float64(keys))
}
