package nft

import (
	"encoding/hex"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

// loggedPackets has packets in hexadecimal, by their description.
func loggedPackets() map[string]string {
	const (
		v4    = "0000c0000201c0000202"
		v6    = "40fd000000000000000000000000000001fd000000000000000000000000000002"
		ports = "03e80050"
	)
	return map[string]string{
		"6 192.0.2.1:1000 192.0.2.2:80":       "450000000000400040" + "06" + v4 + ports,
		"132 192.0.2.1:1000 192.0.2.2:80":     "460000000000000040" + "84" + v4 + "01010101" + ports, // options
		"17 192.0.2.1:0 192.0.2.2:0":          "450000000000000140" + "11" + v4 + ports,              // a later fragment
		"1 192.0.2.1:0 192.0.2.2:0":           "450000000000000040" + "01" + v4 + ports,
		"6 192.0.2.1:0 192.0.2.2:0":           "4f0000000000000040" + "06" + v4 + ports, // cut
		"17 [fd00::1]:1000 [fd00::2]:80":      "600000000000" + "11" + v6 + ports,
		"6 [fd00::1]:1000 [fd00::2]:80":       "600000000000" + "00" + v6 + "2c00000000000000" + "0600000100000000" + ports,
		"17 [fd00::1]:0 [fd00::2]:0":          "600000000000" + "2c" + v6 + "1100000800000000" + ports,
		"6 [fd00::1]:0 [fd00::2]:0":           "600000000000" + "3c" + v6 + "06ff000000000000" + ports,
		"0 invalid AddrPort invalid AddrPort": "4500",
	}
}

func TestLoggedPacketsAreDecoded(t *testing.T) {
	for want, text := range loggedPackets() {
		packet, err := hex.DecodeString(text)
		require.NoError(t, err)
		var l Logged
		l.decode(packet)
		require.Equal(t, want, fmt.Sprint(l.Protocol, l.From, l.To))
	}
}

func FuzzLogged(f *testing.F) {
	for _, text := range loggedPackets() {
		packet, _ := hex.DecodeString(text)
		f.Add(packet)
	}
	f.Fuzz(func(t *testing.T, packet []byte) {
		var l Logged
		l.decode(packet)
		require.Equal(t, l.From.Addr().BitLen(), l.To.Addr().BitLen())
	})
}
