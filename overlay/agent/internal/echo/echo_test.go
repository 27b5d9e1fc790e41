package echo

import (
	"context"
	"io"
	"net"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestMain(m *testing.M) {
	testenv.LoopbackUp()
	m.Run()
}

// server passes each connection to handle, and returns its address.
func server(t *testing.T, handle func(net.Conn)) string {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(func() { listener.Close() })
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			go handle(conn)
		}
	}()
	return listener.Addr().String()
}

func TestTryTellsLargePacketsFromSmallOnes(t *testing.T) {
	good := server(t, func(conn net.Conn) { mirror(t.Context(), conn) })
	narrow := server(t, func(conn net.Conn) {
		_, _ = io.CopyN(conn, conn, 1)
		conn.Close()
	})
	mute := server(t, func(conn net.Conn) { conn.Close() })
	results := tryAll(t.Context(), []string{good, narrow, mute}, []string{"127.0.0.1"}, time.Minute)
	assert.Equal(t, result{Connected: true}, results[good])
	assert.True(t, results[narrow].Connected)
	assert.NotEmpty(t, results[narrow].Error)
	assert.False(t, results[mute].Connected)
	assert.NotEmpty(t, results[mute].Error)
	assert.Equal(t, result{Addresses: []string{"127.0.0.1"}}, results["127.0.0.1"])
}

func TestTryAPINeedsAHandshake(t *testing.T) {
	try := func(address string, timeout time.Duration) result {
		host, port, err := net.SplitHostPort(address)
		require.NoError(t, err)
		t.Setenv("KUBERNETES_SERVICE_HOST", host)
		t.Setenv("KUBERNETES_SERVICE_PORT", port)
		return tryAPI(t.Context(), timeout)
	}

	api := httptest.NewTLSServer(nil)
	defer api.Close()
	assert.Equal(t, result{Connected: true, Addresses: []string{"127.0.0.1"}},
		try(api.Listener.Addr().String(), time.Minute))

	mute := try(server(t, func(conn net.Conn) { conn.Close() }), time.Millisecond)
	assert.False(t, mute.Connected)
	assert.NotEmpty(t, mute.Error)
	assert.Contains(t, try(":", time.Minute).Error, "KUBERNETES_SERVICE_HOST")
}

func TestTryGivesUp(t *testing.T) {
	assert.NotEmpty(t, tryAll(t.Context(), []string{"127.0.0.1:0"}, nil, time.Millisecond)["127.0.0.1:0"].Error)
}

func TestAnExchangeEndsWithItsContext(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	silent := server(t, func(conn net.Conn) {
		defer conn.Close()
		_, _ = io.CopyN(io.Discard, conn, 1)
		cancel()
		_, _ = io.Copy(io.Discard, conn)
	})

	_, err := connect(ctx, silent, time.Minute)
	require.ErrorIs(t, err, net.ErrClosed)
}

func TestServeEndsByItself(t *testing.T) {
	require.NoError(t, serve(t.Context(), []string{"127.0.0.1:0", "127.0.0.1:0"}, time.Millisecond))
	require.Error(t, serve(t.Context(), []string{"127.0.0.1:0", "no port"}, time.Hour))
}

func TestFullSegmentFillsTheLink(t *testing.T) {
	links, err := net.Interfaces()
	require.NoError(t, err)
	require.NotZero(t, links[0].Flags&net.FlagLoopback)
	assert.Equal(t, links[0].MTU-52, fullSegment(net.IPv4(127, 0, 0, 1)))
}
