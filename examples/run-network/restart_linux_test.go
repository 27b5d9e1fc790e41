package main

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// machine runs the container web, whose namespace is behind the link web, in the networks one and two.
type machine struct {
	host
	node, web *cnitest.Namespace
}

func newMachine(t *testing.T) *machine {
	cnitest.Need(t, "nft_fib")
	cnitest.Need(t, "bridge", "veth")
	m := &machine{host: host{t, t.TempDir()}, node: namespace(t)}
	for _, name := range []string{"cnikit-bridge", "cnikit-portmap"} {
		require.NoError(t, os.Symlink(cnitest.Build(t, "../bridge-vxlan/"+name), m.path(name)))
	}
	for i, name := range []string{"one", "two"} {
		m.write(name+".conflist", fmt.Sprintf(`{"cniVersion": "1.0.0", "name": %q, "plugins": [
			{"type": "cnikit-bridge", "bridge": %[1]q, "isGateway": true, "ipam": {"type": "cnikit-ipam", "dataDir": "DIR/leases", "subnet": "10.%d.0.0/24"}},
			{"type": "cnikit-portmap", "capabilities": {"portMappings": true}}]}`, name, i+1))
	}
	m.newNamespace()
	m.add(0, "one", 8080)
	return m
}

// newNamespace puts a new namespace at the container's path, and returns the old one.
func (m *machine) newNamespace() (old *cnitest.Namespace) {
	next, err := cnitest.NewNamespace()
	require.NoError(m.t, err)
	m.t.Cleanup(func() { _ = next.Close() })
	require.NoError(m.t, os.RemoveAll(m.path("web")))
	require.NoError(m.t, os.Symlink(next.Path(), m.path("web")))
	old, m.web = m.web, next
	return old
}

func (m *machine) add(status int, network string, port int) (out string) {
	m.t.Helper()
	ports := fmt.Sprintf(`portMappings=[{"hostPort": %d, "containerPort": 80, "protocol": "tcp"}]`, port)
	require.NoError(m.t, m.node.Do(func() error {
		out = m.run(status, "add", network, "web", m.path("web"), "-cap", ports)
		return nil
	}))
	return out
}

// edit changes the record of the first ADD.
func (m *machine) edit(change func(record map[string]any)) {
	const file = "cache/attachments/one@web@eth0.json"
	text, err := os.ReadFile(m.path(file))
	require.NoError(m.t, err)
	var record map[string]any
	require.NoError(m.t, json.Unmarshal(text, &record))
	change(record)
	text, err = json.Marshal(record)
	require.NoError(m.t, err)
	m.write(file, string(text))
}

// held returns the leases and the host ports.
func (m *machine) held() (all []string) {
	files, _ := filepath.Glob(m.path("leases/*/10.*"))
	for _, file := range files {
		all = append(all, filepath.Base(file))
	}
	rules, err := m.node.Command(m.t.Context(), cnitest.Tool(m.t, "nft"), "list", "ruleset").Output()
	require.NoError(m.t, err)
	for _, port := range []string{"8080", "9090"} {
		if strings.Contains(string(rules), " "+port+" ") {
			all = append(all, port)
		}
	}
	return all
}

// records are the forms of a record, as changes of the present form.
func records() map[string]func(map[string]any) {
	return map[string]func(map[string]any){
		"present":        func(map[string]any) {},
		"released":       func(r map[string]any) { delete(r, "netnsIdentity") },
		"without cookie": func(r map[string]any) { delete(r["netnsIdentity"].(map[string]any), "cookie") },
	}
}

func TestAddReplacesAnEndedAttachment(t *testing.T) {
	for name, change := range records() {
		for network, address := range map[string]string{"one": "10.1.0.3", "two": "10.2.0.2"} {
			t.Run(name+"/"+network, func(t *testing.T) {
				t.Parallel()
				m := newMachine(t)
				require.Equal(t, []string{"10.1.0.2", "8080"}, m.held())
				require.NoError(t, m.newNamespace().Close())
				m.edit(func(r map[string]any) {
					info, err := os.Stat(m.path("web"))
					require.NoError(t, err)
					r["netnsIdentity"].(map[string]any)["inode"] = info.Sys().(*syscall.Stat_t).Ino // as the kernel often does
					change(r)
				})
				m.add(0, network, 9090)
				assert.Equal(t, []string{address, "9090"}, m.held())
				assert.Equal(t, 1, strings.Count(m.run(0, "list"), " web "))
			})
		}
	}
}

// After a reboot, a namespace may have the path, the inode number and the cookie of the old one.
func TestAddAfterReboot(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	require.NoError(t, m.web.Command(t.Context(), cnitest.Tool(t, "ip"), "link", "del", "eth0").Run())
	m.node = namespace(t)
	m.edit(func(r map[string]any) { r["netnsIdentity"].(map[string]any)["boot"] = "earlier" })
	m.add(0, "one", 9090)
	assert.Equal(t, []string{"10.1.0.3", "9090"}, m.held())
}

func TestAddRefusesALiveAttachment(t *testing.T) {
	for name, change := range records() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newMachine(t)
			m.edit(change)
			assert.Contains(t, m.add(1, "one", 9090), "already attached")
			assert.Contains(t, m.add(1, "two", 9090), "already attached")
			ip := cnitest.Tool(t, "ip") // in two steps: before Linux 6.2, the link must be down already
			require.NoError(t, m.web.Command(t.Context(), ip, "link", "set", "eth0", "down").Run())
			require.NoError(t, m.web.Command(t.Context(), ip, "link", "set", "eth0", "name", "renamed").Run())
			assert.Contains(t, m.add(1, "one", 9090), "already attached")
			m.newNamespace() // the old one has lost only its path
			assert.Contains(t, m.add(1, "one", 9090), "already attached")
			assert.Equal(t, []string{"10.1.0.2", "8080"}, m.held())
		})
	}
}
