package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
)

// losses has, for each right of the README, the shell command that takes it from the agent and the resulting error.
var losses = map[string]struct{ command, err string }{
	"CAP_NET_ADMIN":         {"", "not permitted"},
	"CAP_SYS_ADMIN":         {"", "not permitted"},
	"CAP_SYS_PTRACE":        {"", "permission denied"},
	"network":               {`set -- unshare --net "$@"`, "unreachable"},
	"/run/netns":            {"mount --make-rprivate /run", "is not a network namespace"},
	"/proc/sys":             {"mount --bind -o ro /proc/sys /proc/sys", "read-only"},
	"/var/lib/thick-plugin": {"mount --bind -o ro /var/lib/thick-plugin /var/lib/thick-plugin", "read-only"},
	"/var/lib/cni":          {"mount --bind -o ro /var/lib/cni /var/lib/cni", "read-only"},
}

// TestRights runs the programs with the configuration and the table of the README, in directories that only
// the test sees.
func TestRights(t *testing.T) {
	cnitest.Need(t, "bridge", "veth")
	if !cnitest.OwnMounts(t) {
		return
	}
	readme, err := os.ReadFile("README.md")
	require.NoError(t, err)
	n := node{plugin: build(t, "."), agent: build(t, "./thick-agent")}
	config := string(regexp.MustCompile("(?s)```json(.*?)```").FindSubmatch(readme)[1])
	config = strings.Replace(config, `"bridge":`, `"agent": {"wait": "1m"}, "bridge":`, 1) // for STATUS on a busy machine
	n.list, err = chain.Parse([]byte(config))
	require.NoError(t, err)
	for _, row := range regexp.MustCompile("(?m)^\\| `(.*?)`").FindAllStringSubmatch(string(readme), -1) {
		n.rights = append(n.rights, row[1])
	}
	require.Len(t, n.rights, len(losses))

	t.Run("all", func(t *testing.T) { require.NoError(t, n.without(t, "")) })
	for _, right := range n.rights {
		t.Run("without "+right, func(t *testing.T) {
			require.Contains(t, losses, right)
			require.ErrorContains(t, n.without(t, right), losses[right].err)
		})
	}
}

func TestRelativeSocket(t *testing.T) {
	agent := exec.CommandContext(t.Context(), build(t, "./thick-agent"), "-socket", "run/agent.sock")
	agent.Dir, agent.Stderr = t.TempDir(), os.Stderr
	require.NoError(t, agent.Start())
	t.Cleanup(func() { _ = agent.Wait() })

	require.Eventually(t, func() bool {
		_, err := os.Stat(filepath.Join(agent.Dir, "run/agent.sock"))
		return err == nil
	}, time.Minute, 5*time.Millisecond)
}

// build copies a program out of the user's cache, which may be below /var/lib.
func build(t *testing.T, pkg string) string {
	cached := cnitest.Build(t, pkg)
	path := filepath.Join(t.TempDir(), filepath.Base(cached))
	content, err := os.ReadFile(cached)
	require.NoError(t, errors.Join(err, os.WriteFile(path, content, 0o700)))
	return path
}

type node struct {
	plugin, agent string
	list          *chain.List
	rights        []string
	ns            *cnitest.Namespace
}

// without attaches two containers on a new node, one for each form of CNI_NETNS.
func (n node) without(t *testing.T, right string) error {
	for _, dir := range []string{"/var/lib", "/run"} {
		require.NoError(t, syscall.Mount("tmpfs", dir, "tmpfs", 0, ""))
		require.NoError(t, syscall.Mount("", dir, "", syscall.MS_SHARED, ""))
	}
	require.NoError(t, errors.Join(os.Mkdir("/var/lib/cni", 0o755), os.Mkdir("/var/lib/thick-plugin", 0o755)))
	kept := func(ns *cnitest.Namespace, err error) *cnitest.Namespace {
		require.NoError(t, err)
		t.Cleanup(func() { _ = ns.Remove() })
		return ns
	}
	n.ns = kept(cnitest.NewNamespace())
	// it may be inherited
	require.NoError(t, n.ns.Command(t.Context(), "/bin/sh", "-c", "echo 0 >/proc/sys/net/ipv4/ip_forward").Run())
	if err := n.start(t, right); err != nil {
		return err
	}
	if err := n.attach(t, kept(cnitest.CreateNamespace("/run/netns", "pod"))); err != nil {
		require.NotEqual(t, "CAP_SYS_PTRACE", right, err)
		return err
	}
	return n.attach(t, kept(cnitest.NewNamespace()))
}

// start starts the agent as in a container.
func (n node) start(t *testing.T, lost string) error {
	capabilities := "-all"
	for _, right := range n.rights {
		if name, ok := strings.CutPrefix(right, "CAP_"); ok && right != lost {
			capabilities += ",+" + strings.ToLower(name)
		}
	}
	var log strings.Builder
	agent := n.ns.Command(t.Context(), cnitest.Tool(t, "unshare"), "--mount", "--propagation=slave", "/bin/sh", "-ec",
		losses[lost].command+"\n"+`exec "$@"`, "sh",
		cnitest.Tool(t, "setpriv"), "--inh-caps=-all", "--bounding-set="+capabilities, n.agent)
	agent.Stderr = &log
	require.NoError(t, agent.Start())
	running, end := context.WithCancelCause(context.Background())
	go func() { end(agent.Wait()) }()
	t.Cleanup(func() { <-running.Done() })
	require.Eventually(t, func() bool {
		_, err := os.Stat("/var/lib/thick-plugin/agent/agent.sock")
		return err == nil || running.Err() != nil
	}, time.Minute, 5*time.Millisecond)
	if running.Err() != nil {
		return fmt.Errorf("the agent has ended: %s", &log)
	}
	return nil
}

func (n node) attach(t *testing.T, pod *cnitest.Namespace) error {
	runner := chain.Runner{
		Path: []string{filepath.Dir(n.plugin)}, CacheDir: t.TempDir(), Executor: n.ns.Executor(cni.Exec{}),
	}
	a := chain.Attachment{ContainerID: pod.Name(), NetNS: pod.Path(), IfName: "eth0"}
	result, err := runner.Add(t.Context(), n.list, a)
	if err != nil {
		return err
	}
	_, err = n.ns.Ping(t.Context(), cnitest.Ping{To: result.IPs[0].Address.Addr(), Timeout: time.Minute})
	if err != nil {
		return err
	}
	if err := runner.Status(t.Context(), n.list); err != nil {
		return err
	}
	if err := runner.Check(t.Context(), n.list, a); err != nil {
		return err
	}
	return runner.Del(t.Context(), n.list, a)
}
