package policy

import (
	"bytes"
	"log/slog"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

func TestCountersNameTheirNamespace(t *testing.T) {
	for _, o := range []outcome{{packetPath{direction: ingress}, false}, {packetPath{direction: egress}, true}} {
		for _, namespace := range []string{"", "shop-1", "a_2f", "A/b \"%\n\xff"} {
			name := counterName(o, namespace)
			require.Regexp(t, `^[a-z0-9_/-]+$`, name)
			got, ok := denialsOf(name)
			require.True(t, ok, name)
			require.Equal(t, Denials{Namespace: namespace, Egress: o.direction == egress, Audited: o.audited}, got)
		}
		require.LessOrEqual(t, len(counterName(o, strings.Repeat("?", 300))), 255)
	}
	for _, foreign := range []string{"", "mine", "denied_ingress", "denied_ingress/_", "denied_ingress_replies/x"} {
		_, ok := denialsOf(foreign)
		require.False(t, ok, foreign)
	}
}

func TestTotalsRiseUntilTheNamespaceHasLeft(t *testing.T) {
	const name = "denied_ingress/x"
	var sums totals
	now, hasPods := time.Unix(1, 0), Compile("here", shop())
	step := func(after time.Duration, r *Rules, counters map[string]uint64, want uint64) {
		t.Helper()
		now = now.Add(after)
		sums.add(counters, r, now)
		require.Len(t, sums, 1)
		require.Equal(t, want, sums[name].Packets)
	}
	step(0, nil, map[string]uint64{name: 5, "foreign": 1}, 5) // of an earlier enforcer
	step(0, hasPods, map[string]uint64{name: 7}, 7)
	step(0, hasPods, map[string]uint64{name: 2}, 9) // a new table
	step(0, hasPods, nil, 9)                        // the pods are not isolated
	step(time.Hour, hasPods, nil, 9)
	step(0, hasPods, map[string]uint64{name: 3}, 12)
	step(time.Hour, &Rules{}, nil, 12)
	step(retention-1, &Rules{}, nil, 12)
	sums.add(nil, &Rules{}, now.Add(1))
	require.Empty(t, sums)
}

func TestLinesOfTheLog(t *testing.T) {
	var out bytes.Buffer
	e, err := New(Config{Node: "here", Log: slog.New(slog.NewTextHandler(&out, nil))})
	require.NoError(t, err)
	e.Sink().replace(shop())
	e.Attach(Attachment{ID: "new", Namespace: "y", Name: "a\nlevel=ERROR \x1b", Addresses: addressesOf(other)})
	at := func(host int, port uint16) netip.AddrPort { return netip.AddrPortFrom(addressesOf(host)[0], port) }
	for want, p := range map[string]nft.Logged{
		`msg="packet denied" direction=ingress from=10.0.2.5 from_pod=x/pod3 to=10.0.1.2 to_pod=x/pod0 protocol=tcp port=80`: {
			Prefix: "cnikit denied_ingress", Protocol: 6, From: at(farWeb, 1000), To: at(db, 80),
		},
		`msg="packet would be denied" direction=egress from=10.0.1.2 from_pod=x/pod0 to=10.0.2.6 protocol=udp port=53 ` +
			`reply=true`: {Prefix: "cnikit audited_egress_replies", Protocol: 17, From: at(outside, 53), To: at(db, 1000)},
		`msg="packet denied" direction=egress from=10.0.1.4 from_pod="y/a\nlevel=ERROR \x1b" to=10.0.2.6 protocol=icmp`: {
			Prefix: "cnikit denied_egress", Protocol: 1, From: at(other, 0), To: at(outside, 0),
		},
		"": {Prefix: "denied_egress", Protocol: 1, From: at(other, 0), To: at(outside, 0)}, // of another program
	} {
		out.Reset()
		e.logPacket(t.Context(), p)
		_, line, _ := strings.Cut(strings.TrimSpace(out.String()), "level=INFO ")
		require.Equal(t, want, line)
	}
}

// An allowed packet ends before the rules that count, log and audit, so it passes the same rules with all options.
func TestOptionsDoNotChangeThePathOfAllowedPackets(t *testing.T) {
	rules := Compile("here", shop())
	plain := layout{}.next(rules, Config{})
	full := layout{}.next(rules, Config{LogGroup: 1, Audit: &Audit{Namespaces: []string{"x"}}})
	for _, name := range []string{"ingress", "ingress_replies", "egress", "egress_replies", "to_node"} {
		accepting := 0
		for i, r := range plain.Chains[name].Rules {
			if r.Comment == "frames of layer 2 segments" {
				accepting = i + 1
			}
		}
		require.Equal(t, plain.Chains[name].Rules[:accepting], full.Chains[name].Rules[:accepting])
		require.Equal(t, "count and log", plain.Chains[name].Rules[accepting].Comment)
	}
}
