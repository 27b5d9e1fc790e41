package interop_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/containernetworking/cni/libcni"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const bridgeNetwork = `{"cniVersion": "1.0.0", "name": "net", "plugins": [
	{"type": "bridge", "isGateway": true, "ipam": {"type": "host-local", "dataDir": "DIR/leases", "subnet": "10.1.0.0/24"}}]}`

// referenceStage returns a stage with the plugins of a directory, and a network with the reference bridge.
func referenceStage(t *testing.T, plugins string) *stage {
	s := newStage(t, nil)
	for _, plugin := range []string{"bridge", "host-local", "portmap", "firewall"} {
		require.NoError(t, os.Symlink(filepath.Join(plugins, plugin), filepath.Join(s.dir, plugin)))
	}
	s.write("10.conflist", bridgeNetwork)
	return s
}

func (s *stage) list() *chain.List {
	l, err := chain.LoadNetwork(s.dir, "net")
	require.NoError(s.t, err)
	return l
}

// addForLibcni attaches the container through cni/chain, with LibcniDirs.
func (s *stage) addForLibcni() {
	_, err := s.runner().Add(s.t.Context(), s.list(), chain.Attachment{
		ContainerID: "c1", NetNS: s.netns, IfName: "eth0", Args: cni.Args{{Key: "IgnoreUnknown", Value: "1"}},
		Capabilities: map[string]any{
			"portMappings": []map[string]any{{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}},
		},
	})
	require.NoError(s.t, err)
}

// TestRollBack attaches a container through cni/chain, continues with each library, and upgrades again.
// The reference firewall knows the addresses of its rules only from the result of the ADD.
func TestRollBack(t *testing.T) {
	if !onNode(t) {
		return
	}
	reference := testenv.Peers(t, referencePlugins()...)
	rules := func() string {
		return command(t, "iptables", "-S") + command(t, "iptables", "-t", "nat", "-S")
	}
	for name, test := range map[string]struct {
		start    func(*stage) (library, error)
		end      string
		hostPort bool // go-cni takes the capabilities of a DEL from its caller
	}{
		"go-cni/del": {openGoCNI, "del", false},
		"ocicni/del": {openOCICNI, "del", true},
		"ocicni/gc":  {openOCICNI, "gc", true},
	} {
		t.Run(name, func(t *testing.T) {
			s := referenceStage(t, reference)
			s.write("10.conflist", strings.Replace(bridgeNetwork, `"1.0.0"`, `"1.0.0", "cniVersions": ["1.1.0"]`, 1))
			s.write("net/firewall.conf", `{"type": "firewall", "backend": "iptables"}`)
			if test.hostPort {
				s.write("net/portmap.conf", `{"type": "portmap", "backend": "iptables", "capabilities": {"portMappings": true}}`)
			}
			command(t, "ip", "-n", "c1", "link", "set", "lo", "up") // ocicni checks that, too
			s.addForLibcni()
			require.Contains(t, rules(), "10.1.0.2")
			require.Equal(t, test.hostPort, strings.Contains(rules(), "8080"))

			s.start = test.start
			s.do("check", test.end)
			assert.Empty(t, s.transcript(), "nothing fails")
			assert.NoFileExists(t, s.dir+"/leases/net/10.1.0.2")
			assert.NotContains(t, rules(), "10.1.0.2")
			assert.NotContains(t, rules(), "8080")

			cached, err := s.runner().Cached(nil)
			require.NoError(t, err)
			assert.Empty(t, cached, "a second upgrade finds no stale record")

			// The other direction, for a container that libcni starts after the rollback.
			s.do("add")
			r := s.runner()
			pod := chain.Attachment{ContainerID: "c1", IfName: "eth0"}
			require.NoError(t, r.Check(t.Context(), s.list(), pod))
			require.NoError(t, r.Del(t.Context(), s.list(), pod))
			assert.NotContains(t, rules(), "10.1.0.3")
			assert.NoFileExists(t, libcniCache+"/results/net-c1-eth0")
		})
	}
}

// ocicni deletes with the cached list, whose highest version the plugin would refuse.
func TestRollBackAfterNegotiation(t *testing.T) {
	if !onNode(t) {
		return
	}
	s := newStage(t, openOCICNI)
	s.write("old", `#!/bin/sh
request=$(cat)
case $CNI_COMMAND in
VERSION) echo '{"cniVersion": "1.0.0", "supportedVersions": ["1.0.0"]}'; exit ;;
ADD) echo '{"cniVersion": "1.0.0"}' ;;
esac
echo "$CNI_COMMAND" $(echo "$request" | grep -o '1\.[01]\.0' | sort -u) >>DIR/transcript
`)
	s.write("10.conflist", `{"cniVersion": "1.0.0", "cniVersions": ["1.1.0"], "name": "net", "plugins": [{"type": "old"}]}`)
	s.addForLibcni()
	s.do("del")
	assert.Equal(t, "ADD 1.0.0, DEL 1.0.0", s.transcript())
}

func TestLibcniIgnoresAnInterruptedWrite(t *testing.T) {
	if !onNode(t) {
		return
	}
	s := referenceStage(t, testenv.Peers(t, referencePlugins()...))
	s.addForLibcni()
	attachments := func() []*libcni.NetworkAttachment {
		all, err := libcni.NewCNIConfigWithCacheDir(nil, libcniCache, nil).GetCachedAttachments("")
		require.NoError(t, err)
		return all
	}
	require.Len(t, attachments(), 1)
	assert.Equal(t, s.netns, attachments()[0].NetNS)
	assert.Equal(t, [][2]string{{"IgnoreUnknown", "1"}}, attachments()[0].CniArgs)

	// A process that is killed before it links the file leaves this.
	staging := libcniCache + "/results/.cnikit-1.tmp"
	require.NoError(t, os.Mkdir(staging, 0o700))
	require.NoError(t, os.Rename(libcniCache+"/results/net-c1-eth0", staging+"/.2.tmp"))
	assert.Empty(t, attachments())
}

// TestLostNamespace runs the reference plugins for a container whose namespace has gone without a DEL.
func TestLostNamespace(t *testing.T) {
	if !onNode(t) {
		return
	}
	reference := testenv.Peers(t, referencePlugins()...)
	add := func(s *stage) {
		_, err := s.runner().Add(t.Context(), s.list(), chain.Attachment{ContainerID: "c1", NetNS: s.netns, IfName: "eth0"})
		require.NoError(s.t, err)
	}
	del := func(s *stage) error {
		return s.runner().Del(t.Context(), s.list(), chain.Attachment{ContainerID: "c1", IfName: "eth0"})
	}

	t.Run("a plain file is left", func(t *testing.T) {
		s := referenceStage(t, reference)
		add(s)
		command(t, "umount", "--lazy", s.netns)

		require.NoError(t, del(s))
		assert.NoFileExists(t, s.dir+"/leases/net/10.1.0.2")
	})
	t.Run("a stranger has the path", func(t *testing.T) {
		s := referenceStage(t, reference)
		add(s)
		command(t, "ip", "netns", "delete", "c1")
		command(t, "ip", "netns", "add", "c1")
		command(t, "ip", "-n", "c1", "link", "add", "eth0", "type", "veth", "peer", "name", "peer0")

		require.NoError(t, del(s))
		assert.NoFileExists(t, s.dir+"/leases/net/10.1.0.2")
		assert.Contains(t, command(t, "ip", "-n", "c1", "link", "show", "type", "veth"), "eth0")
	})
}

// The reference sbr fails every DEL without a namespace.
func TestRestartWithSBR(t *testing.T) {
	if !onNode(t) {
		return
	}
	s := referenceStage(t, testenv.Peers(t, referencePlugins()...))
	sbr := testenv.Peers(t, "github.com/containernetworking/plugins/plugins/meta/sbr")
	s.write("net/sbr.conf", `{"type": "sbr"}`)
	r := s.runner()
	r.Path = append(r.Path, sbr)

	pod := chain.Attachment{ContainerID: "c1", NetNS: "/run/netns/restarting", IfName: "eth0"}
	for _, address := range []string{"10.1.0.2", "10.1.0.3"} {
		command(t, "ip", "netns", "add", "restarting")
		result, err := r.Add(t.Context(), s.list(), pod)
		require.NoError(t, err)
		assert.Equal(t, address, result.IPs[0].Address.Addr().String())
		command(t, "ip", "netns", "delete", "restarting")
	}
	assert.NoFileExists(t, s.dir+"/leases/net/10.1.0.2")
}
