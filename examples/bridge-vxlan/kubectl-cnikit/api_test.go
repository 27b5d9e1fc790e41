package main

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/util/httpstream"
	"k8s.io/apimachinery/pkg/util/httpstream/spdy"
	"k8s.io/apimachinery/pkg/util/httpstream/wsstream"
	"k8s.io/apimachinery/pkg/util/remotecommand"
)

// serveSPDY refuses WebSocket, as API servers before 1.30 do. Its command prints its arguments, and exits with 2.
func serveSPDY(w http.ResponseWriter, r *http.Request) {
	if r.Method != http.MethodPost {
		http.Error(w, "no WebSocket", http.StatusBadRequest)
		return
	}
	if _, err := httpstream.Handshake(r, w, []string{remotecommand.StreamProtocolV4Name}); err != nil {
		return
	}
	texts := map[string]string{
		corev1.StreamTypeStdout: fmt.Sprint(r.URL.Query()["command"]),
		corev1.StreamTypeStderr: "faults: 1",
		corev1.StreamTypeError: `{"status":"Failure","reason":"NonZeroExitCode",
			"details":{"causes":[{"reason":"ExitCode","message":"2"}]}}`,
	}
	conn := spdy.NewResponseUpgrader().UpgradeResponse(w, r, func(s httpstream.Stream, accepted <-chan struct{}) error {
		go func() {
			<-accepted
			fmt.Fprint(s, texts[s.Headers().Get(corev1.StreamType)])
			_ = s.Close()
		}()
		return nil
	})
	<-conn.CloseChan()
}

// serveWebSocket runs a command that prints its arguments and succeeds.
func serveWebSocket(w http.ResponseWriter, r *http.Request) {
	conn := wsstream.NewConn(map[string]wsstream.ChannelProtocolConfig{
		remotecommand.StreamProtocolV5Name: {
			Binary:   true,
			Channels: slices.Repeat([]wsstream.ChannelType{wsstream.WriteChannel}, remotecommand.StreamErr+1),
		},
	})
	_, streams, err := conn.Open(w, r)
	if err != nil {
		return
	}
	defer conn.Close()

	// A real command takes time to start. client-go discards output that arrives before it has set up its streams.
	time.Sleep(time.Second / 2)

	fmt.Fprint(streams[remotecommand.StreamStdOut], r.URL.Query()["command"])
	fmt.Fprint(streams[remotecommand.StreamStdErr], "faults: 0")
	fmt.Fprint(streams[remotecommand.StreamErr], `{"status":"Success"}`)
}

// execThrough runs the agent's check through an API server with this handler.
func execThrough(t *testing.T, handler http.HandlerFunc) output {
	t.Helper()

	server := httptest.NewServer(handler)
	defer server.Close()

	o := options{kubeconfig: filepath.Join(t.TempDir(), "kubeconfig")}
	require.NoError(t, os.WriteFile(o.kubeconfig, nil, 0o600))
	o.overrides.ClusterInfo.Server = server.URL

	var a api
	a.stream = a.remoteCommand
	require.NoError(t, a.connect(&o))

	out, err := a.exec(t.Context(), time.Minute, program{"kube-system", "pod", "agent", "/agent"}, "check")
	require.NoError(t, err)
	return out
}

func TestExecUsesWebSocket(t *testing.T) {
	assert.Equal(t, output{[]byte("[/agent check]"), []byte("faults: 0"), exitOK}, execThrough(t, serveWebSocket))
}

func TestExecFallsBackToSPDY(t *testing.T) {
	assert.Equal(t, output{[]byte("[/agent check]"), []byte("faults: 1"), exitFault}, execThrough(t, serveSPDY))
}
