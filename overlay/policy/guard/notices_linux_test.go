package guard_test

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay/policy/guard"
)

// A chainRig is a node whose agent is down, and protects the namespace "bank". Its pod is behind "port" of the
// bridge "br0".
type chainRig struct {
	*testing.T
	node, pod *rig.Host
	socket    string
	agent     string // the object of the configuration
}

func newChainRig(t *testing.T) *chainRig {
	testenv.Kernel(t, testenv.Bridge, testenv.Veth)
	r := &chainRig{T: t, node: rig.NewHost(t), socket: filepath.Join(t.TempDir(), "a", "s")}
	r.node.Bridge("br0", node4+"/24")
	r.pod = r.node.Pod("port", "br0", own4+"/24")
	r.agent = fmt.Sprintf(`{"socket": %q, "gate": true, "wait": "1ms"}`, r.socket)
	require.NoError(t, remote.Gate{Closed: []string{"bank"}}.Write(r.socket))
	return r
}

// add attaches the pod with a main plugin that prints a result, in which NETNS stands for the pod's namespace.
func (r *chainRig) add(namespace, version, result string, later ...string) (*cni.Result, error) {
	result = fmt.Sprintf(`{"cniVersion": %q, %s}`, version, strings.ReplaceAll(result, "NETNS", r.pod.NS.Path()))
	list, err := chain.Parse(fmt.Appendf(nil, `{"cniVersion": %q, "name": "pods", "plugins": [
		{"type": "main"}, {"type": "mine", "agent": %s}%s]}`, version, r.agent, strings.Join(later, "")))
	require.NoError(r, err)
	runner := chain.Runner{CacheDir: r.TempDir(), Executor: r.node.Executor(cni.Builtin{
		"main": &cnitest.Scripted{Replies: map[cni.Command]cnitest.Reply{cni.CommandAdd: {Stdout: result}}},
		"mine": guard.Notices(), "failing": &cnitest.Scripted{},
	})}
	return runner.Add(r.Context(), list, chain.Attachment{
		ContainerID: "c", NetNS: r.pod.NS.Path(), IfName: "eth0",
		Args: cni.Args{{Key: "K8S_POD_NAMESPACE", Value: namespace}},
	})
}

func (r *chainRig) notices() *server.Notices {
	return &server.Notices{Dir: filepath.Join(filepath.Dir(r.socket), "attachments")}
}

func (r *chainRig) records() []server.Attachment {
	all, err := r.notices().Attachments()
	require.NoError(r, err)
	return all
}

const (
	podInterface = `{"name": "eth0", "sandbox": "NETNS"}`
	bareResult   = `"ips": [{"address": "10.1.0.2/24"}]`
)

func TestNoticesFindLinkAndAddressesBehindAnyResult(t *testing.T) {
	listing := func(index int, interfaces ...string) string {
		return fmt.Sprintf(`"interfaces": [%s], "ips": [{"version": "4", "interface": %d, "address": "10.1.0.2/24"}]`,
			strings.Join(interfaces, ","), index)
	}
	const bridge, port = `{"name": "br0"}`, `{"name": "port"}`
	for name, c := range map[string]struct{ version, result string }{
		"bridge, port and pod":      {"0.3.0", listing(2, bridge, port, podInterface)},
		"port, bridge and pod":      {"0.3.1", listing(2, port, bridge, podInterface)},
		"pod and bridge":            {"0.4.0", listing(0, podInterface, bridge)},
		"only the pod":              {"1.0.0", listing(0, podInterface)},
		"a pod without its sandbox": {"1.0.0", listing(1, port, `{"name": "eth0"}`)},
		"only addresses":            {"1.1.0", bareResult},
		"an old version":            {"0.2.0", `"ip4": {"ip": "10.1.0.2/24"}`},
		"an address of the node": {"1.1.0", `"interfaces": [` + bridge + `,` + podInterface + `],
			"ips": [{"interface": 0, "address": "10.1.0.1/24"}, {"interface": 1, "address": "10.1.0.2/24"}]`},
	} {
		t.Run(name, func(t *testing.T) {
			r := newChainRig(t)
			result, err := r.add("shop", c.version, c.result)
			require.NoError(t, err)
			require.Equal(t, []server.Attachment{{
				Network: "pods", ContainerID: "c", IfName: "eth0", NetNS: r.pod.NS.Path(), PodNamespace: "shop",
				Link: "port", Addresses: []netip.Prefix{netip.MustParsePrefix("10.1.0.2/24")},
			}}, r.records())
			require.NotContains(t, r.node.Run("nft list ruleset"), "br0")

			r.agent = `{"wait": "1s"}`
			unchanged, err := r.add("bank", c.version, c.result)
			require.NoError(t, err, "without a socket")
			require.Equal(t, unchanged, result)
		})
	}
}

func TestNoticesRefuseAnInterfaceIndexOutOfRange(t *testing.T) {
	for _, index := range []int{-1, 1} {
		config := fmt.Appendf(nil, `{"agent": {"socket": %q}, "prevResult": {"interfaces": [{"name": "eth0"}],
			"ips": [{"interface": %d, "address": "10.1.0.2/24"}]}}`, filepath.Join(t.TempDir(), "s"), index)
		_, err := cnitest.Invoke(t, guard.Notices(), cni.Invocation{Config: config})
		require.ErrorContains(t, err, "ips[0].interface")
		require.Equal(t, cni.CodeDecode, cni.AsError(err).Code)
	}
}

func TestNoticesLeaveNoRecordAfterAFailure(t *testing.T) {
	r := newChainRig(t)
	_, err := r.add("bank", "1.1.0", bareResult)
	require.Equal(t, cni.CodeTryAgain, cni.AsError(err).Code, "the agent is down: %v", err)
	require.Empty(t, r.records())

	_, err = r.add("shop", "1.1.0", bareResult, `, {"type": "failing"}`)
	require.ErrorContains(t, err, "no reply to ADD")
	require.Empty(t, r.records())

	r.agent = `{"gate": true}`
	_, err = r.add("shop", "1.1.0", bareResult)
	require.ErrorContains(t, err, "agent.socket")
}

func TestNoticesWaitForTheAgentAndPassItsRefusalOn(t *testing.T) {
	r := newChainRig(t)
	r.agent = fmt.Sprintf(`{"socket": %q, "gate": true, "wait": "1m"}`, r.socket)
	notices, links := r.notices(), make(chan string, 1)
	notices.Added = func(_ context.Context, a server.Attachment) error {
		links <- a.Link
		return errors.New("no rules")
	}
	rig.Background(t, server.Server{Socket: r.socket, Notices: notices}.Run)
	_, err := r.add("bank", "1.1.0", bareResult)
	require.ErrorContains(t, err, "no rules")
	require.Equal(t, "port", <-links)
	require.Empty(t, r.records())
}

// The packets of such a pod do not pass the node, and the result names an interface that must not be restricted.
func TestNoticesForAPodWithoutALinkToTheNode(t *testing.T) {
	r := newChainRig(t)
	r.pod.Run("ip link del eth0; ip link add eth0 type bridge")
	result := `"interfaces": [{"name": "br0"}, ` + podInterface + `], ` + bareResult
	_, err := r.add("bank", "1.1.0", result)
	require.Equal(t, cni.CodeInvalidConfig, cni.AsError(err).Code, err)

	_, err = r.add("shop", "1.1.0", result)
	require.NoError(t, err)
	require.Empty(t, r.records()[0].Link)
	require.Empty(t, r.node.Run("nft list tables"))

	require.NoError(t, remote.Gate{Closed: []string{"bank"}, Audit: true}.Write(r.socket))
	r.agent = fmt.Sprintf(`{"socket": %q, "gate": true, "wait": "1m"}`, r.socket)
	rig.Background(t, server.Server{Socket: r.socket, Notices: r.notices()}.Run)
	_, err = r.add("bank", "1.1.0", result)
	require.NoError(t, err, "an audit refuses nothing")
}

// Package remote runs the kit with an agent. The kit's containers are trusted here, because anti-spoofing rules belong
// to the agent: it checks them, and removes those of deleted pods.
func TestNoticesConformWithoutAnAgent(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "a", "s")
	require.NoError(t, remote.Gate{Trusted: []string{""}}.Write(socket))
	for name, agent := range map[string]string{"idle": `{}`, "gate": fmt.Sprintf(`{"socket": %q, "gate": true}`, socket)} {
		t.Run(name, func(t *testing.T) {
			options := cnitest.Options{Strict: true}
			if !testenv.Everything(t) {
				options.Run = "^(del/leaves-nothing|chaining/other-networks)$"
			}
			cnitest.Run(t, cnitest.Target{
				Handler: guard.Notices(), Profile: cnitest.ProfileChained,
				Config: []byte(`{"type": "mine", "agent": ` + agent + `}`),
			}, options)
		})
	}
}
