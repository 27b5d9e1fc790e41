package wireguard

import (
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"
)

func TestOnlyAPeerThatIsSentToAndSilentIsAProblem(t *testing.T) {
	const never = -1
	type look struct {
		at, handshake int // seconds
		sent          int64
		problem       bool
		retry         bool
	}
	for name, looks := range map[string][]look{
		"idle":                    {{at: 10, sent: 1}, {at: 181, sent: 2}, {at: 9000, sent: 2}},
		"has not dialed this one": {{at: 0, handshake: never}, {at: 9000, handshake: never}},
		"busy": {
			{at: 10, sent: 1},
			{at: 130, handshake: 120, sent: 2},
			{at: 250, handshake: 240, sent: 3},
		},
		"wakes up": {
			{at: 900, sent: 1},
			{at: 902, sent: 2},
			{at: 904, handshake: 903, sent: 3},
			{at: 2000, handshake: 903, sent: 3},
		},
		"never answers": {
			{at: 0, handshake: never, sent: 1},
			{at: 6, handshake: never, sent: 2},
			{at: 66, handshake: never, sent: 3, problem: true},
		},
		"fails and returns": {
			{at: 181, sent: 1},
			{at: 186, sent: 2},
			{at: 245, sent: 3},
			{at: 246, sent: 4, problem: true},
			{at: 306, sent: 4, problem: true, retry: true},
			{at: 308, sent: 5, problem: true},
			{at: 310, handshake: 309, sent: 6},
			{at: 9000, handshake: 309, sent: 6},
		},
	} {
		t.Run(name, func(t *testing.T) {
			b, err := New(Config{PodRanges: SampleRanges()})
			require.NoError(t, err)
			key, start, before := wgtypes.Key{1}, time.Now(), false
			b.wanted.peers[key] = peer{Node: "b", Endpoint: netip.MustParseAddrPort("192.0.2.2:51820")}
			for _, l := range looks {
				p := wgtypes.Peer{PublicKey: key, TransmitBytes: l.sent}
				if l.handshake != never {
					p.LastHandshakeTime = start.Add(time.Duration(l.handshake) * time.Second)
				}
				retry, changed := b.silences.observe([]wgtypes.Peer{p}, start.Add(time.Duration(l.at)*time.Second))
				assert.Equal(t, l.retry, len(retry) > 0, "%+v", l)
				assert.Equal(t, l.problem != before, changed, "%+v", l)
				before = l.problem
				problems := b.Describe().Problems()
				require.Equal(t, l.problem, len(problems) > 0, "%+v", l)
				if l.problem {
					assert.Equal(t, []string{"b", NoHandshake}, []string{problems[0].Node, problems[0].Kind})
				}
			}
		})
	}
}
