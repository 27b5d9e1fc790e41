package e2e

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
)

// operator runs the blocks of the operator's pages in a shell. The shell has the network of this process, because
// builds download modules, and reaches the API server through a port on loopback.
type operator struct {
	*suite
	dir    string            // the working directory
	tools  string            // the first directory of PATH
	vars   map[string]string // what the pages tell the reader to set
	blocks map[string]block
	ran    map[string]bool
}

// blockPatience also covers a build with empty caches.
const blockPatience = 20 * time.Minute

func (s *suite) newOperator(t *testing.T, dir string) *operator {
	t.Helper()
	dir, err := filepath.Abs(dir)
	require.NoError(t, err)
	o := &operator{suite: s, dir: dir, tools: t.TempDir(), blocks: documented(t), ran: map[string]bool{}}
	require.NoError(t, os.Symlink(s.programs.Path("kube/kubectl"), filepath.Join(o.tools, "kubectl")))

	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	host, port := s.cluster.APIServer()
	api := net.JoinHostPort(host, strconv.Itoa(port))
	forward(t, listener, s.cluster.Config().Dial, api)
	config, err := os.ReadFile(s.cluster.Kubeconfig())
	require.NoError(t, err)
	file := filepath.Join(o.tools, "kubeconfig")
	require.NoError(t, os.WriteFile(file,
		[]byte(strings.ReplaceAll(string(config), api, listener.Addr().String())), 0o600))
	o.vars = map[string]string{
		"KUBECONFIG":   file,
		"KUBECACHEDIR": filepath.Join(o.tools, "cache"),
		"CHART":        "examples/bridge-vxlan/deploy/chart",
		"DEPLOY":       "examples/bridge-vxlan/deploy",
	}
	return o
}

// forward connects the clients of a listener to an address, until the test ends.
func forward(t *testing.T, from net.Listener, dial func(context.Context, string, string) (net.Conn, error), to string) {
	ctx := t.Context()
	t.Cleanup(func() { from.Close() })
	serve := func(client net.Conn) {
		defer client.Close()
		server, err := dial(ctx, "tcp", to)
		if err != nil {
			return // the client reports the closed connection
		}
		go func() {
			_, _ = io.Copy(server, client)
			server.Close()
		}()
		_, _ = io.Copy(client, server)
	}
	go func() {
		for {
			client, err := from.Accept()
			if err != nil {
				return
			}
			go serve(client)
		}
	}()
}

// text returns the content of a block, and notes its use.
func (o *operator) text(t *testing.T, name string) string {
	t.Helper()
	require.NotEmpty(t, o.blocks[name].text, "the pages do not have the block %q", name)
	o.ran[name] = true
	return o.blocks[name].text
}

// run runs a block, and returns its output. Each of its commands must succeed.
func (o *operator) run(t *testing.T, name string) string {
	t.Helper()
	began := time.Now()
	out := o.shell(t, o.text(t, name))
	t.Logf("%s, %q: after %v\n%s", o.blocks[name].page, name, time.Since(began).Round(time.Second), out)
	require.NotContains(t, out, "the test could not run", "make deploy has shown nothing about the network")
	return out
}

// retry repeats a block that only reads until it succeeds.
func (o *operator) retry(t *testing.T, name string) (out string) {
	t.Helper()
	await(t, name, func() string {
		var err error
		if out, err = o.execute(t, o.text(t, name)); err != nil {
			return fmt.Sprintf("%v: %s", err, out)
		}
		return ""
	})
	return out
}

// runOn runs a block as root on a node, in the same directory.
func (o *operator) runOn(t *testing.T, name string, n *cluster.Node, dir string) string {
	t.Helper()
	cmd := n.Command(t.Context(), "bash", "-euo", "pipefail", "-c",
		`cd "$0"; PATH=$1:$PATH; `+o.text(t, name),
		filepath.Join(o.dir, dir), filepath.Dir(o.programs.Path("containerd-"+n.Containerd()+"/ctr")))
	cmd.Env = append(cmd.Env, "NODE="+n.Name(), "KUBECONFIG="+o.cluster.Kubeconfig())
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%q on %s: %s", name, n.Name(), out)
	return string(out)
}

// write saves a block as a file with its name.
func (o *operator) write(t *testing.T, name string) {
	t.Helper()
	require.NoError(t, os.WriteFile(filepath.Join(o.dir, name), []byte(o.text(t, name)), 0o600))
}

// shell runs commands that must succeed, and returns their output.
func (o *operator) shell(t *testing.T, script string) string {
	t.Helper()
	out, err := o.execute(t, script)
	require.NoError(t, err, "%s\n%s", script, out)
	return out
}

func (o *operator) execute(t *testing.T, script string) (string, error) {
	return o.executeContext(t.Context(), script)
}

func (o *operator) executeContext(ctx context.Context, script string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, blockPatience)
	defer cancel()
	cmd := exec.CommandContext(ctx, "bash", "-euo", "pipefail", "-c", script)
	cmd.Dir, cmd.WaitDelay = o.dir, time.Second
	// The variables of a make that runs this test must not reach the make of a block.
	cmd.Env = append(os.Environ(), "PATH="+o.tools+":"+os.Getenv("PATH"), "MAKEFLAGS=", "MAKELEVEL=")
	for name, value := range o.vars {
		cmd.Env = append(cmd.Env, name+"="+value)
	}
	out, err := cmd.CombinedOutput()
	return string(out), err
}
