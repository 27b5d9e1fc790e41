package history

import (
	"bytes"
	"context"
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
)

// setAgent makes the agent "run", "freeze" or "restart", or does a "kill" after which it stays down.
func (n *node) setAgent(state string) {
	t, m := n.h.t, n.machine.Load()
	if m.agent != nil && m.agent.Ended() {
		t.Fatalf("the agent of %s has ended by itself: %v", n.name, m.agent.Wait())
	}

	ends := state == "kill" || state == "restart"
	if ends && m.agent != nil {
		m.agent.Kill(t)
		m.agent = nil
	}

	runs := state == "run" || state == "restart"
	switch {
	case runs && m.agent == nil:
		n.startAgent()
	case runs:
		require.NoError(t, m.agent.Process.Signal(syscall.SIGCONT))
	case m.agent != nil:
		require.NoError(t, m.agent.Process.Signal(syscall.SIGSTOP))
	}
	m.agentRuns = runs

	n.h.mu.Lock()
	defer n.h.mu.Unlock()
	for _, e := range []*exposure{&n.noRules, &n.noRoutes} {
		if e.covers(time.Now()) {
			e.extend(runs)
		}
	}
}

// changeRelease rolls the node back to the last release, or upgrades it from there.
func (n *node) changeRelease() {
	n.release = 1 - n.release
	n.setAgent("restart")
}

// setAPI takes the API server "down" or "up" for this node. With "expire", the agent also cannot resume its watches.
func (n *node) setAPI(state string) {
	m := n.machine.Load()
	if state != "up" && !m.apiDown {
		m.api.Down()
		m.apiDown = true
		m.lostAPI.Store(true)
	}

	if state == "expire" {
		n.h.api.Bookmark()
		n.h.api.Compact()
	}

	if state != "down" && m.apiDown {
		m.api.Up()
		m.apiDown = false
	}
}

const flushRules, flushRoutes, reloadFirewall = "flush rules", "flush routes", "reload firewall"

// damages are what other programs do to a node.
var damages = map[string]string{
	flushRules:          "nft flush ruleset",
	flushRoutes:         "ip route flush root 10.244.0.0/16; ip -6 route flush root fd00::/24",
	reloadFirewall:      "", // only closed nodes have one
	"delete tunnel":     "ip link del cnikit.5000 || ip link del cnikit.wg",
	"delete bridge":     "ip link del cni0",
	"bridge down":       "ip link set cni0 down",
	"flush bridge IPs":  "ip address flush dev cni0",
	"pod links down":    `for link in $(ip -o link | grep -o 'veth\w\+'); do ip link set $link down; done`,
	"forwarding is off": "echo 0 >/proc/sys/net/ipv4/ip_forward",
}

func (n *node) damage(name string) {
	m := n.machine.Load()

	n.h.mu.Lock()
	switch name {
	case flushRules:
		n.noRules.extend(m.agentRuns)
	case flushRoutes:
		n.noRoutes.extend(m.agentRuns)
	}
	n.h.mu.Unlock()

	_, _ = m.shell(damages[name]) // the node may have no such link
	if name == flushRules || name == reloadFirewall {
		n.loadFirewall()
	}
}

// repairTime is how long a running agent may take to undo a flush. It needs half a second on an idle machine.
const repairTime = 15 * time.Second

// An exposure is the time after a flush until the agent must have repaired it.
type exposure struct{ until time.Time }

func (e *exposure) extend(agentRuns bool) {
	e.until = time.Now().Add(time.Hour)
	if agentRuns {
		e.until = time.Now().Add(repairTime)
	}
}

// end stops excusing the packets that are sent from now on.
func (e *exposure) end() {
	if now := time.Now(); e.covers(now) {
		e.until = now
	}
}

func (e *exposure) covers(sent time.Time) bool { return sent.Before(e.until) }

// diskFaults are scripts. Each fault replaces the one before it.
var diskFaults = map[string]string{
	"":               "",
	"data full":      "fill /var/lib/cni",
	"data no inodes": "take_inodes /var/lib/cni",
	"data read-only": "read_only /var/lib/cni",
	"run full":       "fill /run/cnikit",
	"run no inodes":  "take_inodes /run/cnikit",
}

// diskScript ends the previous fault. Only the file system becomes read-only and not its mount, of which an agent that
// starts meanwhile would keep a copy.
const diskScript = `
	fill() { cat /dev/zero >$1/filler || true; }
	take_inodes() { mount -o remount,nr_inodes=$(($(stat -fc '%c - %d' $1))) $1; }
	read_only() { mount -o remount,ro $1; mount -o remount,bind,rw $1; }

	for dir in /run/cnikit /var/lib/cni; do
		mount -o remount,rw,nr_inodes=10000 $dir
		rm -f $dir/filler
	done
`

func (n *node) setDisk(fault string) {
	n.diskFault = fault

	// The kernel refuses to make a file system read-only while a program is writing to it.
	if out, err := n.machine.Load().shell(diskScript + diskFaults[fault]); err != nil {
		n.h.note("disk step failed", "%v: %s", err, strings.TrimSpace(out))
	}
}

// A pluginHit kills a plugin, or stalls it for some seconds, when one of its threads makes a certain system call.
type pluginHit struct {
	Plugin  int    `json:"plugin"` // the position in the conflist, where a combined plugin counts as two
	Syscall string `json:"syscall"`
	Count   int    `json:"count"`
	Stall   bool   `json:"stall,omitempty"`
}

func (hit pluginHit) tracer() []string {
	action := "signal=KILL"
	if hit.Stall {
		action = "delay_exit=4s"
	}

	inject := fmt.Sprintf("--inject=%s:%s:when=%d", hit.Syscall, action, hit.Count)
	return []string{"strace", "-fqo", "/dev/null", "--trace=" + hit.Syscall, inject}
}

// An executor runs plugins on a machine, until that loses power.
type executor struct {
	*machine
	hit    *pluginHit
	victim string // the type of the plugin to hit
}

// Execute implements [cni.Executor].
func (e *executor) Execute(_ context.Context, plugin string, inv cni.Invocation) ([]byte, error) {
	e.calls.RLock()
	defer e.calls.RUnlock()

	args := []string{binDir + "/" + plugin}
	if plugin == e.victim && inv.Command != cni.CommandVersion {
		args = append(e.hit.tracer(), args...)
		e.victim = ""
	}

	cmd := exec.CommandContext(e.ctx, args[0], args[1:]...)
	cmd.Stdin = bytes.NewReader(inv.Config)
	cmd.Env = append(inv.Env, "CNI_COMMAND="+string(inv.Command), "CNI_CONTAINERID="+inv.ContainerID,
		"CNI_NETNS="+inv.NetNS, "CNI_IFNAME="+inv.IfName, "CNI_ARGS="+inv.Args, "CNI_PATH="+binDir)

	// A traced plugin would outlive strace, so a power failure kills their group.
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }

	var out []byte
	err := e.Do(func() (err error) {
		out, err = cmd.Output()
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("%w: %s", err, bytes.Join(bytes.Fields(out), []byte(" ")))
	}
	return out, nil
}
