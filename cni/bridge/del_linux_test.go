package bridge_test

import (
	"encoding/json"
	"maps"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/netif"
)

func TestDel(t *testing.T) {
	t.Parallel()
	t.Run("del/idempotent", func(t *testing.T) {
		n, pod := newNode(t), newSpace(t, "c1")
		inPod := pod.state(t)
		n.mustAdd(t, pod, "eth0", config())
		for range 3 {
			require.NoError(t, n.del(pod, "eth0", config()))
			require.Equal(t, inPod, pod.state(t))
			require.Nil(t, n.hostEnd(t, pod, "eth0"))
			require.Zero(t, n.ipam.held())
		}
		require.NotNil(t, n.link(t, "cni0"), "the bridge stays")
		n.mustAdd(t, pod, "eth0", config())
	})
	t.Run("del/of the unknown", func(t *testing.T) {
		n, pod := newNode(t), newSpace(t, "c1")
		require.NoError(t, n.del(pod, "eth0", config()))
	})
	t.Run("del/the link goes before the address", func(t *testing.T) {
		n, pod := newNode(t), newSpace(t, "c1")
		n.mustAdd(t, pod, "eth0", config())
		asked := false
		n.ipam.onDel = func() {
			asked = true
			require.Nil(t, pod.link(t, "eth0"))
		}
		require.NoError(t, n.del(pod, "eth0", config()))
		require.True(t, asked)
	})
	t.Run("del/reports the IPAM plugin's error, and finishes when repeated", func(t *testing.T) {
		n, pod := newNode(t), newSpace(t, "c1")
		n.mustAdd(t, pod, "eth0", config())
		n.ipam.fail = cni.Errorf(cni.CodeIO, "disk full")
		requireCode(t, n.del(pod, "eth0", config()), cni.CodeIO, "disk full")
		require.Nil(t, n.hostEnd(t, pod, "eth0"))
		n.ipam.fail = nil
		require.NoError(t, n.del(pod, "eth0", config()))
	})
	t.Run("del/keeps the address while the link cannot be deleted", func(t *testing.T) {
		n, pod := newNode(t), newSpace(t, "c1")
		n.mustAdd(t, pod, "eth0", config())
		inv := invocation(cni.CommandDel, pod, "eth0")
		var err error
		inv.Config, err = json.Marshal(config())
		require.NoError(t, err)
		require.NoError(t, n.Do(func() error {
			return withoutNetAdmin(t, func() {
				_, err := n.handler().Handle(t.Context(), inv)
				requireCode(t, err, cni.CodeInternal, "operation not permitted")
			})
		}))
		require.NotNil(t, pod.link(t, "eth0"))
		require.Equal(t, 1, n.ipam.held())
		require.NoError(t, n.del(pod, "eth0", config()))
	})
	t.Run("del/frees the address of a container that is gone, even if other steps fail", func(t *testing.T) {
		n, pod := newNode(t), newSpace(t, "c1")
		n.mustAdd(t, pod, "eth0", config())
		inv := cni.Invocation{Command: cni.CommandDel, ContainerID: "c1", IfName: "eth0"}
		var err error
		inv.Config, err = json.Marshal(config())
		require.NoError(t, err)
		require.NoError(t, n.Do(func() error {
			return withoutNetAdmin(t, func() {
				_, err := n.handler().Handle(t.Context(), inv)
				requireCode(t, err, cni.CodeInternal, "operation not permitted")
			})
		}))
		require.Zero(t, n.ipam.held())
	})
	t.Run("del/broken configuration", func(t *testing.T) {
		n, pod := newNode(t), newSpace(t, "c1")
		n.mustAdd(t, pod, "eth0", config())
		require.NoError(t, n.del(pod, "eth0", config("mtu", 1, "bridge", "a/b", "ipMasq", true)))
		require.Nil(t, n.hostEnd(t, pod, "eth0"))
		require.Zero(t, n.ipam.held())
	})
}

// withoutNetAdmin runs fn while the calling thread has no permission to change
// interfaces.
func withoutNetAdmin(t *testing.T, fn func()) error {
	header := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
	var all [2]unix.CapUserData
	require.NoError(t, unix.Capget(&header, &all[0]))
	fewer := all
	fewer[0].Effective &^= 1 << unix.CAP_NET_ADMIN
	if err := unix.Capset(&header, &fewer[0]); err != nil {
		return err
	}
	defer func() { require.NoError(t, unix.Capset(&header, &all[0])) }()
	fn()
	return nil
}

// TestDelWithoutNamespace uses the values that a runtime may pass as CNI_NETNS at the
// end.
func TestDelWithoutNamespace(t *testing.T) {
	for _, test := range []struct {
		rule  string
		path  func(t *testing.T, n *node, pod *space) string
		alive bool // the container's namespace still exists, because another process holds it
	}{
		{"empty", func(*testing.T, *node, *space) string { return "" }, true},
		{"absent", func(_ *testing.T, _ *node, pod *space) string {
			path := pod.Path()
			pod.Close()
			return path + "0"
		}, false},
		{"a plain file", func(t *testing.T, _ *node, _ *space) string {
			path := filepath.Join(t.TempDir(), "ns")
			require.NoError(t, os.WriteFile(path, nil, 0o600))
			return path
		}, true},
		{"the node's own", func(_ *testing.T, n *node, _ *space) string { return n.Path() }, true},
		{"another container's", func(t *testing.T, n *node, _ *space) string {
			other := newSpace(t, "other")
			n.mustAdd(t, other, "eth0", config("name", "elsewhere"))
			require.NoError(t, n.ipam.del(t.Context(), &fakeRequest{ContainerID: "other", IfName: "eth0"}))
			t.Cleanup(func() { require.NotNil(t, other.link(t, "eth0"), "the other's interface stays") })
			return other.Path()
		}, true},
	} {
		t.Run(test.rule, func(t *testing.T) {
			n, pod := newNode(t), newSpace(t, "c1")
			n.addLink(t, "eth0") // the node's own
			n.mustAdd(t, pod, "eth0", config())
			inv := cni.Invocation{Command: cni.CommandDel, ContainerID: "c1", IfName: "eth0", NetNS: test.path(t, n, pod)}
			for range 2 {
				_, err := n.call(t.Context(), inv, config())
				require.NoError(t, err)
			}
			require.NotNil(t, n.link(t, "eth0"))
			require.Nil(t, n.link(t, netif.HostName("c1", "eth0")))
			require.Zero(t, n.ipam.held())
			if test.alive {
				require.Nil(t, pod.link(t, "eth0"), "an address that was given back is not in use")
			}
		})
	}
}

// TestDelForeign covers foreign interfaces that look like interfaces of this plugin.
func TestDelForeign(t *testing.T) {
	t.Run("the container's interface was made by something else", func(t *testing.T) {
		n, pod := newNode(t), newSpace(t, "c1")
		pod.addLink(t, "eth0")
		require.NoError(t, n.del(pod, "eth0", config()))
		require.NotNil(t, pod.link(t, "eth0"))
	})
	t.Run("a veth pair of another plugin", func(t *testing.T) {
		n, pod := newNode(t), newSpace(t, "c1")
		attrs := netlink.NewLinkAttrs()
		attrs.Name = "vethforeign"
		pair := &netlink.Veth{LinkAttrs: attrs}
		pair.PeerName, pair.PeerNamespace = "eth0", netlink.NsFd(pod.Conn.NS().Fd())
		require.NoError(t, n.Conn.AddLink(pair))
		require.NoError(t, n.del(pod, "eth0", config()))
		require.NotNil(t, pod.link(t, "eth0"))
	})
	t.Run("another network of this plugin", func(t *testing.T) {
		n, pod := newNode(t), newSpace(t, "c1")
		n.mustAdd(t, pod, "eth0", config("name", "first"))
		_, err := n.add(pod, "eth0", config("name", "second"))
		require.Error(t, err)
		require.NoError(t, n.del(pod, "eth0", config("name", "second", "ipam", nil, "isDefaultGateway", nil)))
		require.NotNil(t, pod.link(t, "eth0"))
	})
	t.Run("the name of the node's end", func(t *testing.T) {
		n, pod := newNode(t), newSpace(t, "c1")
		n.addBridge(t, netif.HostName("c1", "eth0"))
		require.NoError(t, n.del(pod, "eth0", config()))
		require.NotNil(t, n.hostEnd(t, pod, "eth0"))
	})
	t.Run("ours without its mark is ours", func(t *testing.T) {
		n, pod := newNode(t), newSpace(t, "c1")
		n.mustAdd(t, pod, "eth0", config())
		require.NoError(t, n.Conn.SetAlias(n.hostEnd(t, pod, "eth0"), ""))
		require.NoError(t, n.del(pod, "eth0", config()))
		require.Nil(t, pod.link(t, "eth0"))
	})
	t.Run("ours with another name is ours", func(t *testing.T) {
		n, pod := newNode(t), newSpace(t, "c1")
		n.mustAdd(t, pod, "eth0", config())
		host := n.hostEnd(t, pod, "eth0")
		require.NoError(t, n.Conn.SetDown(host))
		require.NoError(t, n.Conn.SetName(host, "renamed"))
		require.NoError(t, n.del(pod, "eth0", config()))
		require.Nil(t, pod.link(t, "eth0"))
		require.Zero(t, n.ipam.held())
	})
}

// TestSecondInterface deletes the interfaces of a container in both orders.
func TestSecondInterface(t *testing.T) {
	first := config("name", "first")
	second := config("name", "second", "bridge", "cni1", "isDefaultGateway", nil, "isGateway", true)
	for name, order := range map[string][]string{
		"net1 before eth0": {"net1", "eth0"}, "net1 after eth0": {"eth0", "net1"},
	} {
		t.Run(name, func(t *testing.T) {
			n, pod := newNode(t), newSpace(t, "c1")
			inPod := pod.state(t)
			configs := map[string]map[string]any{"eth0": first, "net1": second}
			results := map[string]*cni.Result{}
			subnets := n.ipam.subnets
			for _, ifName := range []string{"eth0", "net1"} {
				results[ifName] = n.mustAdd(t, pod, ifName, configs[ifName])
				n.ipam.subnets = parse("10.2.0.0/24", "fd00:2::/64")
			}
			n.ipam.subnets = subnets
			require.NoError(t, n.del(pod, order[0], configs[order[0]]))
			require.Nil(t, pod.link(t, order[0]))
			left := order[1]
			require.NoError(t, n.check(pod, left, configs[left], results[left]))
			for _, ip := range results[left].IPs {
				requireReach(t, pod, ip.Gateway, 10)
			}
			require.NoError(t, n.del(pod, left, configs[left]))
			require.Equal(t, inPod, pod.state(t))
			require.Zero(t, n.ipam.held())
		})
	}
}

// predecessor attaches a container as the reference plugin bridge does, and returns the
// configuration with its result.
func (n *node) predecessor(t *testing.T, pod *space, host string) map[string]any {
	t.Helper()
	if n.link(t, "cni0") == nil {
		n.addBridge(t, "cni0", "10.1.0.1/24")
	}
	attrs := netlink.NewLinkAttrs()
	attrs.Name = host
	pair := &netlink.Veth{LinkAttrs: attrs}
	pair.PeerName, pair.PeerNamespace = "eth0", netlink.NsFd(pod.Conn.NS().Fd())
	require.NoError(t, n.Conn.AddLink(pair))
	require.NoError(t, n.Conn.SetMaster(n.link(t, host), n.link(t, "cni0")))
	require.NoError(t, n.Conn.SetUp(n.link(t, host)))
	require.NoError(t, pod.Conn.SetUp(pod.link(t, "eth0")))
	lease, err := n.ipam.add(t.Context(), &fakeRequest{ContainerID: pod.id, IfName: "eth0"})
	require.NoError(t, err)
	prev := &cni.Result{Interfaces: []cni.Interface{
		{Name: "cni0", MAC: n.link(t, "cni0").Attrs().HardwareAddr.String()},
		{Name: host, MAC: n.link(t, host).Attrs().HardwareAddr.String()},
		{Name: "eth0", Sandbox: pod.Path(), MAC: pod.link(t, "eth0").Attrs().HardwareAddr.String()},
	}}
	for _, ip := range lease.IPs {
		require.NoError(t, pod.Conn.ReplaceAddr(pod.link(t, "eth0"),
			&netlink.Addr{IPNet: ipNet(ip.Address.String()), Flags: 2}))
		inPod := 2
		prev.IPs = append(prev.IPs, cni.IP{Address: ip.Address, Interface: &inPod})
	}
	return config("isDefaultGateway", nil, "prevResult", prev)
}

// TestTakeover covers containers that the reference plugin bridge attached before the
// type in the network's configuration changed.
func TestTakeover(t *testing.T) {
	call := func(n *node, command cni.Command, pod *space, netns string, config map[string]any) error {
		if prev, ok := config["prevResult"].(*cni.Result); ok {
			doc, err := prev.Encode("1.1.0")
			require.NoError(t, err)
			config["prevResult"] = json.RawMessage(doc)
		}
		_, err := n.call(t.Context(),
			cni.Invocation{Command: command, ContainerID: pod.id, IfName: "eth0", NetNS: netns}, config)
		return err
	}
	edited := func(c map[string]any, edit func(interfaces []cni.Interface) []cni.Interface) map[string]any {
		prev := c["prevResult"].(*cni.Result)
		prev.Interfaces = edit(prev.Interfaces)
		return c
	}
	t.Run("CHECK", func(t *testing.T) {
		n, pod := newNode(t), newSpace(t, "c1")
		c := n.predecessor(t, pod, "veth1a2b3c4d")
		require.NoError(t, call(n, cni.CommandCheck, pod, pod.Path(), c))
		require.NoError(t, n.Conn.SetNoMaster(n.link(t, "veth1a2b3c4d")))
		require.ErrorContains(t, call(n, cni.CommandCheck, pod, pod.Path(), c), "not a port")
	})
	for rule, edit := range map[string]func(n *node, c map[string]any) map[string]any{
		"as it is": func(_ *node, c map[string]any) map[string]any { return c },
		"without MAC addresses": func(_ *node, c map[string]any) map[string]any {
			return edited(c, func(all []cni.Interface) []cni.Interface {
				for i := range all {
					all[i].MAC = ""
				}
				return all
			})
		},
		"with interfaces of other plugins": func(n *node, c map[string]any) map[string]any {
			return edited(c, func(all []cni.Interface) []cni.Interface {
				all = append(all, cni.Interface{Name: "uplink"}, cni.Interface{Name: "vethother"},
					cni.Interface{Name: "net1", Sandbox: all[2].Sandbox})
				return all
			})
		},
		"from another bridge": func(_ *node, c map[string]any) map[string]any { c["bridge"] = "cni1"; return c },
		"without a previous result": func(_ *node, c map[string]any) map[string]any {
			delete(c, "prevResult")
			return c
		},
		"without interfaces in the previous result": func(_ *node, c map[string]any) map[string]any {
			c["prevResult"] = &cni.Result{}
			return c
		},
		"from another bridge, in a version without previous results": func(_ *node, c map[string]any) map[string]any {
			delete(c, "prevResult")
			c["cniVersion"], c["bridge"] = "0.3.1", "cni1"
			return c
		},
	} {
		t.Run("DEL/"+rule, func(t *testing.T) {
			n, pod, other := newNode(t), newSpace(t, "c1"), newSpace(t, "c2")
			c := edit(n, n.predecessor(t, pod, "veth1a2b3c4d"))
			n.ipam.subnets = parse("10.1.0.0/24")
			n.predecessor(t, other, "vethother")
			n.addLink(t, "uplink")
			n.addLink(t, "eth0")
			pod.addLink(t, "net1")
			n.ipam.onDel = func() { require.Nil(t, pod.link(t, "eth0"), "the address is in use") }
			require.NoError(t, call(n, cni.CommandDel, pod, pod.Path(), c))
			require.Nil(t, n.link(t, "veth1a2b3c4d"))
			require.Equal(t, 1, n.ipam.held())
			require.NotNil(t, pod.link(t, "net1"))
			require.NotNil(t, other.link(t, "eth0"))
			require.NotNil(t, n.link(t, "uplink"))
			require.NotNil(t, n.link(t, "eth0"))
		})
	}
	t.Run("DEL/without the namespace", func(t *testing.T) {
		n, pod := newNode(t), newSpace(t, "c1")
		c := n.predecessor(t, pod, "veth1a2b3c4d")
		require.NoError(t, call(n, cni.CommandDel, pod, "", c))
		require.Nil(t, pod.link(t, "eth0"))
		require.Zero(t, n.ipam.held())
	})
	t.Run("DEL/without the namespace, and another has the interface's name", func(t *testing.T) {
		n, pod, other := newNode(t), newSpace(t, "c1"), newSpace(t, "c2")
		c := n.predecessor(t, pod, "veth1a2b3c4d")
		require.NoError(t, n.Conn.DelLink(n.link(t, "veth1a2b3c4d")))
		n.predecessor(t, other, "veth1a2b3c4d")
		require.NoError(t, call(n, cni.CommandDel, pod, "", c))
		require.NotNil(t, other.link(t, "eth0"))
		require.Equal(t, 1, n.ipam.held())
	})
	t.Run("DEL/of an interface that the node lent", func(t *testing.T) {
		n, pod := newNode(t), newSpace(t, "c1")
		c := n.predecessor(t, pod, "veth1a2b3c4d")
		require.NoError(t, pod.Conn.DelLink(pod.link(t, "eth0")))
		pod.addBridge(t, "eth0")
		require.ErrorContains(t, call(n, cni.CommandDel, pod, pod.Path(), c), "eth0 is a bridge")
		require.NotNil(t, pod.link(t, "eth0"))
		require.Equal(t, 1, n.ipam.held(), "the address may be in use")
		require.NoError(t, call(n, cni.CommandDel, pod, "", c))
		require.Zero(t, n.ipam.held(), "nothing can use it")
	})
	t.Run("ADD after DEL", func(t *testing.T) {
		n, pod := newNode(t), newSpace(t, "c1")
		c := n.predecessor(t, pod, "veth1a2b3c4d")
		require.NoError(t, call(n, cni.CommandDel, pod, pod.Path(), c))
		n.mustAdd(t, pod, "eth0", config())
		require.NotNil(t, n.link(t, netif.HostName("c1", "eth0")))
	})
}

func (n *node) gc(t *testing.T, config map[string]any, valid ...cni.Attachment) error {
	t.Helper()
	with := map[string]any{"cni.dev/valid-attachments": append([]cni.Attachment{}, valid...)}
	maps.Copy(with, config)
	_, err := n.call(t.Context(), cni.Invocation{Command: cni.CommandGC}, with)
	return err
}

func TestGC(t *testing.T) {
	setUp := func(t *testing.T) (n *node, valid, stale, foreign *space) {
		n, valid, stale, foreign = newNode(t), newSpace(t, "valid"), newSpace(t, "stale"), newSpace(t, "foreign")
		for _, pod := range []*space{valid, stale} {
			n.mustAdd(t, pod, "eth0", config())
			n.mustAdd(t, pod, "net1", config("isDefaultGateway", nil))
		}
		n.mustAdd(t, foreign, "eth0", config("name", "podsibling"))
		n.addBridge(t, "other")
		require.NoError(t, n.Conn.SetAlias(n.link(t, "other"), "cnikit:pods:stale:eth0"))
		return n, valid, stale, foreign
	}
	t.Run("gc/keeps the valid", func(t *testing.T) {
		n, valid, stale, foreign := setUp(t)
		require.NoError(t, n.gc(t, config(), cni.Attachment{ContainerID: "valid", IfName: "eth0"},
			cni.Attachment{ContainerID: "valid", IfName: "net1"}))
		require.NotNil(t, valid.link(t, "eth0"))
		require.NotNil(t, valid.link(t, "net1"))
		require.Nil(t, stale.link(t, "eth0"))
		require.Nil(t, stale.link(t, "net1"))
		require.NotNil(t, foreign.link(t, "eth0"), "of another network")
		require.NotNil(t, n.link(t, "other"), "no veth pair")
		require.NotNil(t, n.link(t, "cni0"))
		require.Equal(t, 2, n.ipam.held())
	})
	t.Run("gc/an attachment is container and interface", func(t *testing.T) {
		n, valid, stale, _ := setUp(t)
		require.NoError(t, n.gc(t, config(), cni.Attachment{ContainerID: "valid", IfName: "eth0"},
			cni.Attachment{ContainerID: "stale", IfName: "net1"}))
		require.NotNil(t, valid.link(t, "eth0"))
		require.Nil(t, valid.link(t, "net1"))
		require.Nil(t, stale.link(t, "eth0"))
		require.NotNil(t, stale.link(t, "net1"))
	})
	t.Run("gc/nothing valid", func(t *testing.T) {
		n, valid, stale, foreign := setUp(t)
		for range 2 {
			require.NoError(t, n.gc(t, config()))
			require.Nil(t, valid.link(t, "eth0"))
			require.Nil(t, stale.link(t, "eth0"))
			require.NotNil(t, foreign.link(t, "eth0"))
		}
	})
	t.Run("gc/goes on past an error and reports it", func(t *testing.T) {
		n, _, stale, _ := setUp(t)
		n.ipam.fail = cni.Errorf(cni.CodeIO, "disk full")
		requireCode(t, n.gc(t, config()), cni.CodeIO, "disk full")
		require.Nil(t, stale.link(t, "eth0"))
	})
}

func TestCleanup(t *testing.T) {
	cleanUp := func(n *node, name string) error {
		return n.Do(func() error { return bridge.Cleanup(t.Context(), name) })
	}
	n, pod := newNode(t), newSpace(t, "c1")
	require.NoError(t, cleanUp(n, "cni0"), "absent")
	n.mustAdd(t, pod, "eth0", config("ipMasq", true))
	require.Contains(t, n.nft(t, "list", "tables"), "cnikit_masquerade")
	require.ErrorContains(t, cleanUp(n, "cni0"), "containers are attached")
	require.NoError(t, n.del(pod, "eth0", config()))
	require.NoError(t, cleanUp(n, "cni0"))
	require.Nil(t, n.link(t, "cni0"))
	require.Empty(t, n.nft(t, "list", "tables"))

	n.addBridge(t, "br0")
	require.ErrorContains(t, cleanUp(n, "br0"), "not marked")
	n.addLink(t, "v0")
	err := cleanUp(n, "v0")
	require.ErrorIs(t, err, netif.ErrWrongKind)
	require.ErrorContains(t, err, `"v0": it is not a bridge but a veth`)
	require.NotNil(t, n.link(t, "v0"))
	require.NotNil(t, n.link(t, "br0"))
}
