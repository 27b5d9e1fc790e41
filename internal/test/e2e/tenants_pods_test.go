package e2e

import (
	"fmt"
	"net"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
	core "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
)

// Every tenant has a definition with this name, and its pods get this link.
const definitionName, segmentLink = "lan", "net1"

// member is a pod in a segment. The embedded pod has its addresses there.
type member struct {
	*pod
	space   string
	primary *pod // This is the same pod with the addresses of the primary network.
	mac     net.HardwareAddr
	frames  *inbox
}

// define creates a namespace with a definition, which has no IPAM plugin. The keys are added to its configuration.
func (c *tenancy) define(t *testing.T, space string, vni int, keys ...string) {
	t.Helper()
	keys = append(keys, `"cniVersion": "1.0.0"`, `"type": "`+tenantProgram+`"`, fmt.Sprint(`"vni": `, vni))
	c.shell(t, fmt.Sprintf(`kubectl apply -f - <<'END'
{apiVersion: v1, kind: Namespace, metadata: {name: %[1]s}}
---
{apiVersion: k8s.cni.cncf.io/v1, kind: NetworkAttachmentDefinition, metadata: {name: %s, namespace: %[1]s},
  spec: {config: '{%[3]s}'}}
END
		kubectl -n %[1]s wait --for=create --timeout=3m serviceaccount/default`,
		space, definitionName, strings.Join(keys, ", ")))
}

// createPod creates a pod that asks Multus for some networks.
func (c *tenancy) createPod(t *testing.T, space, name string, n *cluster.Node, networks string) {
	t.Helper()
	annotations := map[string]string{"k8s.v1.cni.cncf.io/networks": networks}
	p := &core.Pod{ObjectMeta: metav1.ObjectMeta{Name: name, Annotations: annotations}, Spec: podSpec(n.Name())}
	p.Spec.TerminationGracePeriodSeconds = nil // so that the Pod outlasts its DEL
	_, err := c.core.Pods(space).Create(t.Context(), p, metav1.CreateOptions{})
	require.NoError(t, err)
}

// join runs a pod on each node, in the segment of a namespace. Their host numbers begin with first.
func (c *tenancy) join(t *testing.T, space string, first byte, nodes ...*cluster.Node) (members []*member) {
	t.Helper()
	for i, n := range nodes {
		c.createPod(t, space, fmt.Sprint("host", first+byte(i)), n, definitionName)
	}
	for i := range nodes {
		members = append(members, c.awaitMember(t, space, first+byte(i)))
	}
	return members
}

// awaitMember waits for a pod, which then sets its own addresses, as a VM does. They depend only on its host number, so
// all tenants have the same IP and MAC addresses.
func (c *tenancy) awaitMember(t *testing.T, space string, host byte) *member {
	t.Helper()
	primary := c.awaitPodIn(t, space, fmt.Sprint("host", host))
	primary.name = space + "/" + primary.name
	inSegment := *primary
	inSegment.ips = []netip.Addr{
		netip.AddrFrom4([4]byte{10, 0, 0, host}), netip.AddrFrom16([16]byte{0: 0xfd, 15: host}),
	}
	m := &member{pod: &inSegment, space: space, primary: primary, mac: net.HardwareAddr{2, 0, 0, 0, 0, host}}

	initial := find(t, `link/ether (\S+)`, shellIn(t, m.pod, "ip link show "+segmentLink))
	c.macs = append(c.macs, initial, m.mac.String())
	shellIn(t, m.pod, fmt.Sprintf(`ip link set %[1]s address %v
		ip addr add %v/24 dev %[1]s
		ip addr add %[4]v/64 dev %[1]s nodad`, segmentLink, m.mac, m.ips[0], m.ips[1]))
	m.frames = collect(t, openLink(t, m.ns, segmentLink, unix.ETH_P_ALL))
	return m
}

// broadcast sends a text to the whole segment.
func (m *member) broadcast(t *testing.T, text string) {
	t.Helper()
	sendFrame(t, m.ns, segmentLink, frame(everyone, m.mac, text))
}

// shellIn runs commands in the network namespace of a pod.
func shellIn(t *testing.T, p *pod, script string) string {
	t.Helper()
	out, err := p.ns.Command(t.Context(), "sh", "-ec", script).CombinedOutput()
	require.NoError(t, err, "%s\n%s", script, out)
	return string(out)
}

func podsOf(members ...*member) (pods []*pod) {
	for _, m := range members {
		pods = append(pods, m.pod)
	}
	return pods
}

// portOf returns the names of the node's end of a member's link, and of its bridge.
func portOf(t *testing.T, m *member) (port, bridge string) {
	t.Helper()
	index := find(t, `@if(\d+):`, shellIn(t, m.pod, "ip -o link show "+segmentLink))
	line := shellOn(t, m.node, "ip -o link | grep '^"+index+":'")
	return find(t, `^\d+: (\S+)@`, line), find(t, ` master (\S+)`, line)
}

// foreign is the plugin's reason for a pod that may not join a segment.
const foreign = "is not a network of the namespace"

// awaitRefusal waits until a pod's events give a reason why it has no network, and returns the message.
func (c *tenancy) awaitRefusal(t *testing.T, space, name, reason string) (message string) {
	t.Helper()
	await(t, space+"/"+name+" is refused", func() string {
		p, err := c.core.Pods(space).Get(t.Context(), name, metav1.GetOptions{})
		require.NoError(t, err)
		require.Equal(t, core.PodPending, p.Status.Phase, "%s/%s has started", space, name)

		events, err := c.core.Events(space).List(t.Context(), metav1.ListOptions{
			FieldSelector: "reason=FailedCreatePodSandBox,involvedObject.uid=" + string(p.UID),
		})
		require.NoError(t, err)
		for _, e := range events.Items {
			if strings.Contains(e.Message, reason) {
				message = e.Message
				return ""
			}
		}
		return fmt.Sprint(events.Items)
	})
	t.Log(message)
	return message
}

// empty deletes the pods and definitions of some namespaces.
func (c *tenancy) empty(t *testing.T, spaces ...string) {
	t.Helper()
	for _, space := range spaces {
		c.shell(t, "kubectl -n "+space+" delete --all --timeout=3m pods; kubectl -n "+space+" delete --all net-attach-def")
	}
}
