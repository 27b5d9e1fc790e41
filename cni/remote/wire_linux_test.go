package remote_test

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/remote/internal/wire"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/plugin"
)

// Each directory of testdata has the bytes and files of one version, and never changes. "extended" is not
// a recording: it is v1 with the kinds of additions that later versions may make.
var record = flag.String("record", "", "write the wires and files of this version into testdata/`name`")

// exchange is a recorded request with its answer.
type exchange struct{ Request, Answer string }

// step is a command of the recorded conversation, with its outcome in the plugin.
type step struct {
	service func(remote.Client) cni.Handler
	inv     cni.Invocation
	out     string
	code    cni.Code
}

func conversation() []step {
	thick, addresses, notices := remote.Client.Handler, remote.Client.IPAM, remote.Client.Notices
	mtu := func(c remote.Client) cni.Handler {
		return c.WithMTU(handlerFunc(func(_ context.Context, inv cni.Invocation) ([]byte, error) { return inv.Config, nil }))
	}
	full := invocation(add, "a", withResult)
	full.Args, full.Path, full.Env = podArgs, []string{"/opt/cni/bin", "/usr/lib/cni"}, []string{"TRACEPARENT=00"}
	return []step{
		{thick, full, result, 0},
		{thick, invocation(status, ""), "", 51},
		{thick, invocation(gc, "", noneValid), "", 0},
		{thick, invocation(del, "a", withResult), "", 0},
		{addresses, invocation(add, "a"), `{"cniVersion":"1.1.0","ips":[{"address":"10.1.0.2/24","gateway":"10.1.0.1"}]}`, 0},
		{notices, full, result, 0},
		{notices, invocation(check, "a", withResult), "", 0},
		{mtu, invocation(add, "a"), string(invocation(add, "a", `"mtu":1450`).Config), 0},
	}
}

// play runs the step in this version's plugin, and returns the request that answer got.
func (s step) play(t *testing.T, answer func(request string) string) string {
	c := newClient(t)
	request := answerOnce(t, c, answer)
	out, err := s.service(c).Handle(t.Context(), s.inv)
	if s.code != 0 {
		requireCode(t, err, s.code, "no tunnel")
	} else {
		require.NoError(t, err)
	}
	require.Equal(t, s.out, string(out))
	require.Empty(t, queued(c))
	return <-request
}

func newPool(t testing.TB, subnet string) *ipam.Pool {
	r, err := ipam.ParseRange(subnet, "", "", "")
	require.NoError(t, err)
	pool, err := ipam.NewPool(ipam.NewMemory(ipam.MemoryOptions{}), ipam.PoolOptions{}, ipam.RangeSet{r})
	require.NoError(t, err)
	return pool
}

// startPartner starts this version's agent for the conversation.
func startPartner(t *testing.T, records string) (answer func(request string) string, r *recorder) {
	c, r := newClient(t), &recorder{then: func(_ context.Context, inv cni.Invocation) error {
		if inv.Command == status {
			return cni.Errorf(51, "no tunnel")
		}
		return nil
	}}
	start(t, c, server.Server{
		Plugin: r, IPAM: plugin.New("agent", newPool(t, "10.1.0.0/24")).Handler(), Notices: &server.Notices{Dir: records},
		MTU: func() int { return 1450 },
	})
	return func(request string) string {
		conn, err := wire.Dial(c.Socket)
		require.NoError(t, err)
		return regexp.MustCompile("Date: .*\n").ReplaceAllString(send(t, conn, request), "")
	}, r
}

func send(t *testing.T, conn net.Conn, request string) string {
	defer conn.Close()
	_, err := io.WriteString(conn, request)
	require.NoError(t, err)
	answer, err := io.ReadAll(conn)
	require.NoError(t, err)
	return string(answer)
}

func listen(t *testing.T, c remote.Client) net.Listener {
	require.NoError(t, os.Mkdir(filepath.Dir(c.Socket), 0o700))
	l, err := wire.Listen(c.Socket)
	require.NoError(t, err)
	t.Cleanup(func() { _ = l.Close() })
	return l
}

// answerOnce is an agent for one request, which it returns.
func answerOnce(t *testing.T, c remote.Client, answer func(request string) string) <-chan string {
	l, got := listen(t, c), make(chan string, 1)
	go func() {
		defer close(got)
		conn, err := l.Accept()
		if err != nil {
			return
		}
		defer conn.Close()
		var raw bytes.Buffer
		if req, err := http.ReadRequest(bufio.NewReader(io.TeeReader(conn, &raw))); err == nil {
			_, _ = io.Copy(io.Discard, req.Body)
			_, _ = io.WriteString(conn, answer(raw.String()))
			got <- raw.String()
		}
	}()
	return got
}

func recordVersion(t *testing.T, dir string) {
	require.NoError(t, os.Mkdir(dir, 0o755), "a recording never changes")
	agent, _ := startPartner(t, filepath.Join(dir, "attachments"))
	wires := make([]exchange, len(conversation()))
	for i, s := range conversation() {
		wires[i].Request = s.play(t, func(request string) string { wires[i].Answer = agent(request); return wires[i].Answer })
	}
	text, err := json.MarshalIndent(wires, "", " ")
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "wires.json"),
		append(bytes.ReplaceAll(text, []byte(`\u0026`), []byte("&")), '\n'), 0o644))
	c := newClient(t)
	require.NoError(t, call(t, c.Notices(), del, "a", withResult))
	require.NoError(t, os.CopyFS(filepath.Join(dir, "agent.sock.queue"), os.DirFS(c.Socket+".queue")))
}

func readWires(t *testing.T, dir string) (wires []exchange) {
	text, err := os.ReadFile(filepath.Join(dir, "wires.json"))
	require.NoError(t, errors.Join(err, json.Unmarshal(text, &wires)))
	require.NotEmpty(t, wires)
	return wires
}

func TestVersionSkew(t *testing.T) {
	if *record != "" {
		recordVersion(t, filepath.Join("testdata", *record))
	}
	current, steps := readWires(t, "testdata/v1"), conversation()
	for _, dir := range files("testdata") {
		t.Run(filepath.Base(dir)+"/agent", func(t *testing.T) {
			for i, recorded := range readWires(t, dir) {
				require.Equal(t, current[i].Request, steps[i].play(t, func(string) string { return recorded.Answer }))
			}
		})
		t.Run(filepath.Base(dir)+"/plugin", func(t *testing.T) {
			agent, r := startPartner(t, t.TempDir())
			for i, recorded := range readWires(t, dir) {
				require.Equal(t, current[i].Answer, agent(recorded.Request))
			}
			require.Equal(t, steps[0].inv, r.invocations()[0])
		})
		t.Run(filepath.Base(dir)+"/files", func(t *testing.T) { // also the state after a reboot
			c, removed := newClient(t), make(chan server.Attachment, 2)
			require.NoError(t, wire.MakeDir(c.Socket))
			require.NoError(t, os.CopyFS(filepath.Dir(c.Socket), os.DirFS(dir)))
			require.NoError(t, call(t, c.Notices(), del, "a"))
			require.Len(t, queued(c), 1, "the same DEL has the same file")
			start(t, c, server.Server{Notices: &server.Notices{
				Dir:     filepath.Join(filepath.Dir(c.Socket), "attachments"),
				Removed: func(_ context.Context, a server.Attachment) error { removed <- a; return nil },
			}})
			await(t, func() bool { return queued(c) == nil })
			require.Len(t, removed, 1)
			require.Equal(t, podA(), <-removed)
		})
	}
}

func TestBrokenAnswerIsNeverSuccess(t *testing.T) {
	const whole = "HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\n{}"
	answers := []string{
		"hello\n", "HTTP/1.0 200 OK\r\n\r\n{}", strings.Replace(whole, "200", "500", 1),
		strings.Replace(whole, ": 2", ": -2", 1), strings.Replace(whole, ": 2", ": 99999999999", 1),
	}
	for i := range whole {
		answers = append(answers, whole[:i])
	}
	for _, answer := range answers {
		c := newClient(t)
		answerOnce(t, c, func(string) string { return answer })
		requireCode(t, call(t, c.Handler(), add, "a"), 11, "did not answer")
	}
}

func TestMalformedRequest(t *testing.T) {
	agent, r := startPartner(t, t.TempDir())
	for request, want := range map[string]string{
		"POST /v2/plugin?CNI_COMMAND=GC":    "404.*does not serve POST /v2/plugin",
		"GET /v1/plugin?CNI_COMMAND=GC":     "404.*does not serve GET",
		"POST /v1/plugin?CNI_COMMAND=RENEW": `400.*"code":4.*RENEW`,
		"POST /v1/plugin?CNI_COMMAND=DEL":   "400.*CNI_CONTAINERID",
		"POST /v1/plugin?CNI_COMMAND=%zz":   "400.*escape",
	} {
		require.Regexp(t, "(?s)"+want, agent(request+" HTTP/1.0\r\nContent-Length: 0\r\n\r\n"))
	}
	require.Empty(t, r.calls())
}
