package agent_test

import (
	"context"
	"fmt"
	"net"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// enableUFW runs the real ufw on a host, with the manual's rules, the port 8080, and 1,000 bans. It needs its own
// mounts, because it replaces the machine's configuration.
func (h *host) enableUFW(t *testing.T) {
	h.do(t, "cp -a /etc/ufw "+h.path("ufw"))
	require.NoError(t, unix.Mount(h.path("ufw"), "/etc/ufw", "", unix.MS_BIND, ""))
	for _, name := range []string{"before", "before6", "after", "after6", "user", "user6"} {
		h.do(t, "cp /usr/share/ufw/iptables/"+name+".rules /etc/ufw/")
	}

	// ufw takes a second for each ban, so they go into its file. The next command writes their rules.
	bans := "### RULES ###\n"
	for i := range 1000 {
		bans += fmt.Sprintf("### tuple ### reject any any 0.0.0.0/0 any 100.%d.%d.7 in\n", 64+i/250, i%250)
	}
	rules, err := os.ReadFile("/etc/ufw/user.rules")
	require.NoError(t, err)
	h.put(t, "ufw/user.rules", strings.Replace(string(rules), "### RULES ###\n", bans, 1))
	h.put(t, "ufw/ufw.conf", "ENABLED=no\nLOGLEVEL=low\n")

	for _, pods := range []string{"10.244.0.0/16", "fd00::/16"} {
		h.do(t, "ufw allow proto tcp from "+pods+" to any port 6443,10250")
	}
	h.do(t, "ufw allow 4789/udp", "ufw allow 8080/tcp", "ufw limit 8082/tcp", "ufw --force enable")
	require.GreaterOrEqual(t, strings.Count(h.do(t, "iptables -S ufw-user-input"), "-j REJECT"), 1000)
}

// startFail2ban starts the real fail2ban with its action for ufw, and returns the start of a command for its jail.
func (h *host) startFail2ban(t *testing.T) (jail string) {
	h.do(t, "cp -a /etc/fail2ban "+h.path("fail2ban"), "rm -rf "+h.path("fail2ban", "jail.d"))
	h.put(t, "auth.log", "")
	h.put(t, "fail2ban/jail.local",
		"[sshd]\nenabled = true\nbackend = polling\nbanaction = ufw\nlogpath = "+h.path("auth.log"))
	h.put(t, "fail2ban/fail2ban.local", fmt.Sprintf(
		"[Definition]\nlogtarget = %[1]s/fail2ban.log\ndbfile = None\nsocket = %[1]s/f2b.sock\npidfile = %[1]s/f2b.pid",
		h.run))

	server := h.ns.Command(t.Context(), testenv.Tool(t, "fail2ban-server"), "-c", h.path("fail2ban"), "-f", "start")
	require.NoError(t, server.Start())
	t.Cleanup(func() { _ = server.Wait() })

	require.Eventually(t, func() bool {
		_, code := h.capture(t, testenv.Tool(t, "fail2ban-client"), "-c", h.path("fail2ban"), "status", "sshd")
		return code == 0
	}, patience, step)
	return "fail2ban-client -c " + h.path("fail2ban") + " set sshd "
}

// requireAlwaysOpen opens one connection after another to a port during an event. TCP would repeat a lost SYN, so it
// counts those.
func (c client) requireAlwaysOpen(t *testing.T, port int, event func()) {
	t.Helper()
	repeated := func() string { return c.do(t, "nstat -asz TcpExtTCPSynRetrans") }
	before := repeated()

	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	for _, node := range c.node {
		running.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(2 * step) {
				if !assert.NoError(t, dial(c.ns, net.JoinHostPort(node, fmt.Sprint(port)), patience)) {
					return
				}
			}
		})
	}

	func() {
		defer running.Wait()
		defer stop()
		event()
	}()
	require.Equal(t, before, repeated(), "a SYN was lost")
}

// acceptAll serves a port of a pod, so that its backlog never fills.
func (p *pod) acceptAll(t *testing.T, port int) {
	var server net.Listener
	require.NoError(t, p.ns.Do(func() (err error) {
		server, err = net.Listen("tcp", fmt.Sprint(":", port))
		return err
	}))
	t.Cleanup(func() { server.Close() })

	go func() {
		for conn, err := server.Accept(); err == nil; conn, err = server.Accept() {
			conn.Close()
		}
	}()
}

func TestUFWWithFail2ban(t *testing.T) {
	testenv.Soak(t, "agent")
	testenv.RealRoot(t)
	testenv.Tool(t, "ufw")
	if !cnitest.OwnMounts(t) {
		return
	}

	last := lastRelease(t)
	c := newCluster(t, 2)
	h := c.hosts[0]
	h.enableUFW(t)
	c.publish(t)
	require.NoError(t, os.Remove(h.path("bin")))
	h.takeOver(t, last, "conflist")
	c.start(t)

	web := h.newPod(t, "web")
	web.mapPort(8080, 80)
	web.run(t)
	web.acceptAll(t, 80)
	limited := h.runPodAtPort(t, 8082)
	h.runPodAtPort(t, 8081)

	outside, offender := c.newClient(t, 9), c.newClient(t, 66)
	outside.requireOpen(t, web)
	offender.requireOpen(t, web)

	requireNoLoss(t, c.pods[0], c.pods[1], func() {
		outside.requireAlwaysOpen(t, 8080, func() {
			h.takeOver(t, thisRelease(t), "conflist")
			h.awaitOutput(t, "iptables -S", "is banned", 1000)
			h.takeOver(t, last, "conflist")
			h.awaitOutput(t, "iptables -S FORWARD", "CNIKIT", 0)
			h.takeOver(t, thisRelease(t), "conflist")
			h.awaitOutput(t, "iptables -S FORWARD", "at 192.0.2.1/32", 2)
		})
	})
	outside.requireOpen(t, limited)
	require.Error(t, outside.connectBriefly("192.0.2.1", 8081))

	// ufw empties its chain for each change, which closes the host's own ports for a moment, but no pod's.
	jail, logged := h.startFail2ban(t), len(h.log())
	outside.requireAlwaysOpen(t, 8080, func() {
		for i := range 15 {
			h.do(t, fmt.Sprint(jail, "banip 203.0.113.", 2*i))
		}
		h.do(t, jail+"banip 192.0.2.66")
		h.awaitOutput(t, "iptables -S", "is banned", 1016)
		require.Error(t, offender.connectBriefly("192.0.2.1", 8080))

		h.do(t, jail+"unbanip 192.0.2.66")
		offender.requireOpen(t, web)
	})
	require.NotContains(t, h.log()[logged:], "pods may lose packets")

	closed := finding{Code: codes.HostPortClosed, Text: []string{"`ufw allow 8081/tcp`"}}
	h.awaitStatus(t, func(r report) bool { return closed.in(r.NoteFindings) && len(r.Warnings) == 0 })
	h.do(t, "ufw allow 8081/tcp", "ufw reload")
	require.NoError(t, dial(outside.ns, "192.0.2.1:8081", patience))
}
