package nodeagent

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/wireguard"
	"github.com/cnikit/cnikit/reconcile"
)

const (
	defaultNetwork = "cnikit"

	// sessionLife is how long WireGuard accepts the session keys of a handshake.
	sessionLife = 3 * time.Minute

	// handshakeTimeout covers two handshake attempts.
	handshakeTimeout = 7 * time.Second

	codePeerWithoutKey = "wireguard-peer-without-key"
	codeNoHandshake    = "wireguard-no-handshake"
	codeNoPodRange     = "wireguard-no-pod-range"
)

// status returns the state of the WireGuard device, which is empty if the node does not use one.
func (t *tunnel) status() (wireguard.Status, error) {
	if !t.uses(byWireGuard) {
		return wireguard.Status{}, nil
	}
	return t.both.wireguard.Status()
}

// tunnelDetails is the tunnel's part of the status file. It has only public keys.
type tunnelDetails struct {
	tunnelStep
	SkippedFrom *tunnelStep `json:"skippedFrom,omitempty"` // so that a restart does not forget it
	PublicKey   string      `json:"publicKey,omitempty"`
	NextKey     string      `json:"nextPublicKey,omitempty"`
}

func (t *tunnel) details() any {
	d := tunnelDetails{tunnelStep: t.step(), SkippedFrom: t.skippedFrom.Load()}
	if t.uses(byWireGuard) {
		keys, _ := wireguard.ReadKeys(t.encrypted.KeyFile) // the device's target reports the error
		d.PublicKey, d.NextKey = keys.Current, keys.Next
	}
	return d
}

// tables returns the tables for the status command. After an error the peer table is empty, and the device's target
// reports the cause.
func (t *tunnel) tables(self string) []agent.Table {
	if !t.uses(byWireGuard) {
		return nil
	}

	s, _ := t.status()
	own := agent.Table{
		Name: "tunnel", Columns: []string{"NODE", "SENDS", "ALSO RECEIVES", "PUBLIC KEY", "NEXT KEY"},
		Rows: [][]string{{self, t.backend, t.alsoReceive, s.Keys.Current, s.Keys.Next}},
	}

	peers := agent.Table{
		Name: "wireguard", Columns: []string{"PEER", "PUBLIC KEY", "ENDPOINT", "LAST HANDSHAKE", "RECEIVED", "SENT"},
	}
	for _, p := range s.Peers {
		var endpoint, age string
		if p.Endpoint.IsValid() {
			endpoint = p.Endpoint.String()
		}
		if !p.Handshake.IsZero() {
			age = time.Since(p.Handshake).Round(time.Second).String()
		}
		peers.Rows = append(peers.Rows, []string{
			p.Node, p.PublicKey, endpoint, age, strconv.FormatInt(p.Received, 10), strconv.FormatInt(p.Sent, 10),
		})
	}
	return []agent.Table{own, peers}
}

// checkHandshakes returns the reasons why a node that only receives WireGuard cannot send with it yet. Such a node
// keeps a session with each peer. A node that already sends is covered by the check command's pings.
func (t *tunnel) checkHandshakes(context.Context, agent.Config) error {
	if t.alsoReceive != byWireGuard {
		return nil
	}

	s, err := t.status()
	if err != nil {
		return fmt.Errorf("-also-receive=wireguard: %w", err)
	}

	var keyless, silent []string
	for _, p := range s.Peers {
		switch {
		case p.PublicKey == "":
			keyless = append(keyless, p.Node)
		case time.Since(p.Handshake) > sessionLife:
			silent = append(silent, p.Node)
		}
	}

	fault := func(code string, nodes []string, symptom, fix string) error {
		if len(nodes) == 0 {
			return nil
		}
		const named = 3
		return reconcile.Finding{
			Code: code, Subject: nodes[0], Fix: "before -backend=wireguard, " + fix,
			Message: fmt.Sprintf("-also-receive=wireguard: %d of %d nodes %s, such as %s",
				len(nodes), len(s.Peers), symptom, strings.Join(nodes[:min(len(nodes), named)], ", ")),
		}
	}
	return errors.Join(
		fault(codePeerWithoutKey, keyless, "lack a usable key", "finish rolling out this flag, and run check on those nodes"),
		fault(codeNoHandshake, silent, "do not answer a handshake",
			fmt.Sprintf("allow UDP port %d between the nodes in your firewalls, and check that the nodes are up",
				t.encrypted.Port)),
	)
}

// missingRanges returns a finding if -wireguard-pod-ranges does not cover one of this node's Pod CIDRs. The ranges then
// lack an IP family, or part of the cluster.
func (t *tunnel) missingRanges(self *overlay.Peer) reconcile.Findings {
	if self == nil || t.backend != byWireGuard {
		return nil
	}

	for _, cidr := range self.PodCIDRs {
		covers := func(r netip.Prefix) bool { return r.Bits() <= cidr.Bits() && r.Contains(cidr.Addr()) }
		if !slices.ContainsFunc(t.encrypted.PodRanges, covers) {
			return reconcile.Findings{{
				Code: codeNoPodRange, Subject: cidr.String(),
				Message: fmt.Sprintf(
					"no pod range covers %v, so packets for the pods of an unknown or deleted node leave as cleartext", cidr),
				Fix: "set the Helm value podRanges, or -wireguard-pod-ranges, to all pod ranges of the cluster",
			}}
		}
	}
	return nil
}

// awaitHandshake warns while none of the peers has ever answered, which is more likely a fault of this node than of all
// others. Single silent peers may be down; the backend reports them as problems.
func (t *tunnel) awaitHandshake(ctx context.Context, n *agent.Node) error {
	const subject = "-backend=wireguard"
	again := time.Tick(time.Second)
	since := time.Now()
	for {
		s, _ := t.status() // the device's target reports the error
		if slices.ContainsFunc(s.Peers, func(p wireguard.PeerStatus) bool { return !p.Handshake.IsZero() }) {
			n.Warn(subject, nil)
			<-ctx.Done()
			return nil
		}

		var silence error
		if !slices.ContainsFunc(s.Peers, func(p wireguard.PeerStatus) bool { return p.PublicKey != "" }) {
			since = time.Now() // the backend has not dialed yet
		} else if time.Since(since) > handshakeTimeout {
			silence = reconcile.Finding{
				Code: codeNoHandshake, Message: "no other node has answered a handshake",
				Fix: fmt.Sprintf("allow UDP port %d in your firewalls, "+
					"and check that the other nodes have WireGuard enabled and know this node's key", t.encrypted.Port),
			}
		}
		n.Warn(subject, silence)

		select {
		case <-ctx.Done():
			return nil
		case <-again:
		}
	}
}
