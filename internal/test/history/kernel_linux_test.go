package history

import (
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"golang.zx2c4.com/wireguard/wgctrl"
	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"
)

// This file compares what the kernels know about other nodes with the Nodes that exist. It asks no agent.

// tunnelScript prints what a node knows about its peers, apart from the WireGuard device. It leaves out the policy
// table, in which a deleted Node's ranges stay for a few minutes: docs/design/policy.md, "The addresses of a pod".
const tunnelScript = `
	ip -o address
	ip route show table all
	ip neighbor show nud permanent
	bridge fdb show | grep ' dst ' || true
	for table in $(nft list tables inet | grep -o 'cnikit_\(overlay\|wireguard\)\w*'); do nft list table inet $table; done`

var (
	// address matches an IP of the underlay or the pod ranges, with its prefix length.
	address = regexp.MustCompile(`\b(192\.0\.2\.\d+|10\.244\.\d+\.\d+|fd00:[0-9a-f:]*)(/\d+)?`)

	// tunnelMAC matches the MAC address of a permanent neighbor or a forwarding entry.
	tunnelMAC = regexp.MustCompile(`\blladdr (\S+) PERMANENT|^(\S+) dev \S+ dst `)

	// The elements of these sets time out by themselves, or come from policies.
	unrelatedSets = regexp.MustCompile(`set (strangers|untranslated|clients)[^}]*}`)

	// These belong to no node.
	commonAddresses = []string{
		"10.244.0.0/16", "10.244.0.0", "fd00::/24", "fd00::", // the pod ranges, also as keys of a set
		"192.0.2.0/24", "192.0.2.255", outsideIP,
	}
)

// A tunnelState is what a node's kernel knows about the overlay.
type tunnelState struct {
	text     string   // from tunnelScript, with the endpoints and allowed IPs of the WireGuard peers
	identity string   // the MAC address of its VXLAN device, or its public key
	peers    []string // the identities in its neighbors, forwarding entries and WireGuard peers
}

func (n *node) readTunnel() (state tunnelState, err error) {
	m := n.machine.Load()
	state.text, err = m.shell(tunnelScript)
	if err != nil {
		return state, fmt.Errorf("%w: %s", err, state.text)
	}
	state.text = unrelatedSets.ReplaceAllString(state.text, "")

	for line := range strings.Lines(state.text) {
		if match := tunnelMAC.FindStringSubmatch(line); match != nil {
			state.peers = append(state.peers, match[1]+match[2])
		}
	}

	if n.h.wireGuard {
		return state, state.addWireGuard(m)
	}
	mac, err := m.shell("cat /sys/class/net/cnikit.5000/address")
	state.identity = strings.TrimSpace(mac)
	return state, err
}

func (state *tunnelState) addWireGuard(m *machine) error {
	var device *wgtypes.Device
	err := m.Do(func() error {
		client, err := wgctrl.New()
		if err != nil {
			return err
		}
		defer client.Close()

		device, err = client.Device("cnikit.wg")
		return err
	})
	if err != nil {
		return err
	}

	state.identity = device.PublicKey.String()
	for _, peer := range device.Peers {
		state.peers = append(state.peers, peer.PublicKey.String())
		state.text += fmt.Sprintf("a WireGuard peer has the endpoint %v\n", peer.Endpoint)
		for _, allowed := range peer.AllowedIPs {
			state.text += fmt.Sprintf("a WireGuard peer may send from %v\n", &allowed)
		}
	}
	return nil
}

// tracesOfFormerNodes lists the traces of Nodes that are gone, and of the former IPs of the others.
func (h *history) tracesOfFormerNodes() (wrong []string) {
	members := h.members()

	states := make([]tunnelState, len(members))
	for i, n := range members {
		var err error
		if states[i], err = n.readTunnel(); err != nil {
			return []string{fmt.Sprintf("read the tunnel of %s: %v", n.name, err)}
		}
	}

	for i, n := range members {
		for _, found := range formerAddresses(states[i].text, members) {
			wrong = append(wrong, fmt.Sprintf("%s still has %s", n.name, found))
		}

		for _, peer := range states[i].peers {
			if !slices.ContainsFunc(states, func(other tunnelState) bool { return other.identity == peer }) {
				wrong = append(wrong, fmt.Sprintf("%s still has an entry for %s, which is no node's", n.name, peer))
			}
		}
	}
	return wrong
}

// formerAddresses returns the addresses in a text that belong to none of the members, each with its line.
func formerAddresses(text string, members []*node) (found []string) {
	for line := range strings.Lines(text) {
		for _, match := range address.FindAllStringSubmatch(line, -1) {
			ip, _ := netip.ParseAddr(match[1]) // an invalid match belongs to no node, so it is reported
			owns := func(n *node) bool { return n.ip == ip || n.hasInPodCIDRs(ip) }

			if !slices.Contains(commonAddresses, match[0]) && !slices.ContainsFunc(members, owns) {
				found = append(found, fmt.Sprintf("%s in: %.300s", match[0], strings.TrimSpace(line)))
			}
		}
	}
	return found
}
