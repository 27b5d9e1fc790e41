package cri

import (
	"net"
	"net/http"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// serveCRI answers every call with a gRPC status and a body, and returns the socket.
func serveCRI(t *testing.T, status, body string) string {
	dir, err := os.MkdirTemp("", "cri") // t.TempDir may be too long for a socket
	require.NoError(t, err)
	listener, err := net.Listen("unix", filepath.Join(dir, "sock"))
	require.NoError(t, err)
	server := &http.Server{
		Protocols: new(http.Protocols), Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", "application/grpc")
			w.Header().Set(http.TrailerPrefix+"Grpc-Status", status)
			_, _ = w.Write([]byte(body))
		}),
	}
	server.Protocols.SetUnencryptedHTTP2(true)
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(func() { server.Close(); os.RemoveAll(dir) })
	return listener.Addr().String()
}

// twoSandboxes lists the running pod "live" and the stopped pod "stop".
const twoSandboxes = "\x00\x00\x00\x00\x12" + "\x0a\x06\x0a\x04live" + "\x0a\x08\x0a\x04stop\x18\x01"

func TestOnlyAWholeListOfSandboxesCounts(t *testing.T) {
	running, err := listSandboxes(t.Context(), serveCRI(t, "0", twoSandboxes))
	require.NoError(t, err)
	assert.Equal(t, map[string]bool{"live": true, "stop": false}, running)
	for _, c := range [][2]string{
		{"12", ""}, {"", twoSandboxes}, {"0", ""}, {"0", twoSandboxes[:13]}, {"0", "\x00\x00\x00\x00\x02\x0a\x7f"},
		{"0", "\x00\x00\x00\x00\x02\x0a\x00"},
	} {
		_, err := listSandboxes(t.Context(), serveCRI(t, c[0], c[1]))
		assert.Error(t, err, "%q", c)
	}
}
