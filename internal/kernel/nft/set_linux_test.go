package nft

import (
	"net"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// nft(8) 1.0.2 and older take the size of each part of a key from its type, and abort if the type has none. Every set
// gets its types from fields, so this covers all tables.
func TestEachFieldOfAKeyHasATypeOfItsSize(t *testing.T) {
	// These are the sizes that "nft describe" prints for the types. The type integer has none, so never add it.
	sizes := map[uint32]uint32{2: 1, 7: 4, 8: 16, 9: 6, 12: 1, 13: 2, 19: 4, 41: 16}

	for f := range Field(1 << fieldBits) {
		if f.Size() == 0 {
			continue // it cannot be a part of a key
		}

		declared := nlmsg.Attrs(SetType{}.Of(f).encode())
		number, size := declared.Get(unix.NFTA_SET_KEY_TYPE).Number(), declared.Get(unix.NFTA_SET_KEY_LEN).Number()
		require.Equal(t, sizes[number], size, "field %d has the type %d", f, number)
	}
}

func TestADeclarationIsReadAsItWasWritten(t *testing.T) {
	for _, key := range [][]Field{{Source6}, {Target6}, {InLink, Source6}, {InLink, Target6}} {
		want := SetType{}.Of(key...)
		require.Equal(t, want, decodeSetType(want.encode()))
	}
}

func TestASetWithoutATimeoutHasItsSize(t *testing.T) {
	size := func(of SetType) nlmsg.Attrs {
		return nlmsg.Attrs(of.Of(Source4).encode()).Get(unix.NFTA_SET_DESC, unix.NFTA_SET_DESC_SIZE)
	}
	require.EqualValues(t, 7, size(SetType{Size: 7}).Number())
	require.Nil(t, size(SetType{}))
}

// integerKey is the type that nft(8) gives the fields InLink and Target6.
func integerKey() SetType { return SetType{key: datatype{typeLink<<typeBits | typeInteger, 32}} }

// In a datagram, Target6 is the first 16 bytes of the payload.
const allowedPayload, otherPayload = "allowed payload.", "another payload."

// allowList returns a table that drops all datagrams but those with the allowed payload.
func allowList(key SetType) Table {
	rule := NewRule("others", Is(Protocol, unix.IPPROTO_UDP), NotIn("s", InLink, Target6), Drop())
	return Table{
		Active: true,
		Sets:   map[string]Set{"s": {Type: key, Keys: []Key{{Bytes: string(LinkName("lo")) + allowedPayload}}}},
		Chains: map[string]Chain{"base": {Hook: Filter(Input, 0), Rules: []Rule{rule}}},
	}
}

// retyping returns the transaction that gives the set of an allowList another type. It names no keys itself.
func retyping(t *testing.T, c *Conn, key SetType) *Batch {
	b := c.Batch()
	assert.NoError(t, b.Retype("s", key))
	b.Declare(Table{Chains: allowList(key).Chains})
	return b
}

func TestRetypeLosesNoKeyOfAnotherProcess(t *testing.T) {
	w := newWatched(t, 0)
	require.NoError(t, w.writer.Update(Table{}, allowList(integerKey())))
	names, err := w.writer.IntegerSets()
	require.NoError(t, err)
	require.Equal(t, []string{"s"}, names)

	want := allowList(SetType{}.Of(InLink, Target6))
	set, late := want.Sets["s"], string(LinkName("lo"))+otherPayload
	set.Keys = append(set.Keys, Key{Bytes: late})
	want.Sets["s"] = set

	outdated := retyping(t, w.writer, set.Type)
	require.NoError(t, add(w.foreign.Beside(w.writer.Family, w.writer.Name), []byte(late)))
	require.ErrorIs(t, outdated.Commit(), unix.ERESTART)
	require.NoError(t, retyping(t, w.writer, set.Type).Commit())

	have, err := w.writer.Read()
	require.NoError(t, err)
	require.True(t, have.Equal(want), "%+v", have)
}

func TestRetypeChangesNoVerdict(t *testing.T) {
	w := newWatched(t, 0)
	require.NoError(t, w.writer.Update(Table{}, allowList(integerKey())))
	var socket *net.UDPConn
	require.NoError(t, w.ns.Do(func() error {
		conn, err := nl.Open()
		if err != nil {
			return err
		}
		defer conn.Close()

		if err := conn.SetUp(&netlink.Device{LinkAttrs: netlink.LinkAttrs{Name: "lo", Index: 1}}); err != nil {
			return err
		}
		socket, err = net.ListenUDP("udp4", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
		return err
	}))
	defer socket.Close()

	done := make(chan struct{})
	defer func() { <-done }()
	go func() {
		defer close(done)
		for _, key := range slices.Repeat([]SetType{SetType{}.Of(InLink, Target6), integerKey()}, 20) {
			assert.NoError(t, retyping(t, w.writer, key).Commit())
		}
	}()

	for received := make([]byte, len(allowedPayload)); ; {
		for _, payload := range []string{otherPayload, allowedPayload} {
			_, err := socket.WriteTo([]byte(payload), socket.LocalAddr())
			require.NoError(t, err)
		}
		require.NoError(t, socket.SetReadDeadline(time.Now().Add(10*time.Second)))
		_, err := socket.Read(received)
		require.NoError(t, err)
		require.Equal(t, allowedPayload, string(received))

		select {
		case <-done:
			return
		default:
		}
	}
}
