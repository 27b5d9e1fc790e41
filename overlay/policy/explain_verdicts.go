package policy

import "iter"

// Verdicts implements opaque.Simulation.
func (s *simulation) Verdicts(q Question, clients, servers []End, ports []string) [][][]Verdict {
	table := make([][][]Verdict, len(clients))
	for i := range table {
		table[i] = make([][]Verdict, len(servers))
	}

	for _, family := range []int{4, 6} {
		s.reset()
		c := comparison{s, &explainer{Question: q, known: s.index, simulate: s.onlyVerdict}, family}
		senders, receivers := c.parties(clients, nil), c.parties(servers, ports)
		if len(senders) == 0 || len(receivers) == 0 || !c.explainer.covers(family, false /* anywhere */) {
			continue
		}

		for p, verdict := range c.verdicts(egress, senders, receivers) {
			table[p.client.n][p.server.n] = append(table[p.client.n][p.server.n], verdict)
		}
		for p, verdict := range c.verdicts(ingress, receivers, senders) {
			cell := table[p.client.n][p.server.n]
			cell[len(cell)-1] = cell[len(cell)-1].and(verdict)
		}
	}
	return table
}

// A comparison judges the connections between many clients and servers in one IP family.
type comparison struct {
	simulation *simulation
	explainer  *explainer
	family     int
}

// A party is a client or a server of a comparison.
type party struct {
	endpoint
	n             int // its index among the clients or the servers
	unconstrained bool

	protocol Protocol // only a server has these
	port     uint16
}

type partyPair struct{ client, server *party }

// parties returns the valid ends that can have an address in the family. ports is nil for clients.
func (c comparison) parties(ends []End, ports []string) (all []*party) {
	for n, end := range ends {
		whole, err := c.explainer.identify(end)
		p := &party{n: n, unconstrained: whole.isUnconstrained()}
		if err == nil && ports != nil {
			p.protocol, p.port, err = parsePort(ports[n], whole)
		}

		if narrowed, has := whole.inFamily(c.family); has && err == nil {
			p.endpoint = narrowed
			all = append(all, p)
		}
	}
	return all
}

// mayShare reports whether the pod p gives a peer the same verdict as any other pod with its treatment does. A peer
// without an IP must be placed, which must not change what the budget of p's node admits; see [index.roomPerSet].
func (p *party) mayShare(peer *party, room int) bool {
	if peer.pod == nil || peer.pod == p.pod {
		return false
	}

	sameNode := p.Node != "" && p.Node == peer.Node
	return peer.at.IsValid() || (!sameNode && len(peer.pod.Ports) < room)
}

// verdicts yields one direction's verdict for each pair. It takes one pod after the other, so that the pod's node is
// compiled once for all peers.
func (c comparison) verdicts(d direction, pods, peers []*party) iter.Seq2[partyPair, Verdict] {
	return func(yield func(partyPair, Verdict) bool) {
		shared := map[treatment][]Verdict{} // by the peer's place in peers; "": not judged yet
		for _, pod := range pods {
			var known []Verdict
			room := 0
			if t, found := c.treatmentOf(pod, d); found {
				if shared[t] == nil {
					shared[t] = make([]Verdict, len(peers))
				}
				known, room = shared[t], c.simulation.roomPerSet()
			}

			for i, peer := range peers {
				if !c.explainer.covers(c.family, pod.unconstrained && peer.unconstrained) {
					continue
				}

				pair := partyPair{client: pod, server: peer}
				if d == ingress {
					pair = partyPair{client: peer, server: pod}
				}

				verdict := new(Verdict)
				if known != nil && pod.mayShare(peer, room) {
					verdict = &known[i]
				}
				if *verdict == "" {
					*verdict = c.explainer.decide(evaluation{
						direction: d, pod: pod.endpoint, peer: peer.endpoint, protocol: pair.server.protocol, port: pair.server.port,
					}).Verdict
				}
				if !yield(pair, *verdict) {
					return
				}
			}
		}
	}
}

// A treatment is all that decides a pod's verdicts for other pods. Replicas usually share it.
type treatment struct {
	chain     string // its name covers what the node's budget has refused; empty if the pod is not isolated
	namespace string // for audit mode
	protocol  Protocol
	port      uint16
}

// treatmentOf compiles the rules of a pod's node. It reports false for other ends, and if the pod cannot get an IP.
func (c comparison) treatmentOf(p *party, d direction) (treatment, bool) {
	s := c.simulation
	ev := evaluation{index: s.index, direction: d, pod: p.endpoint}
	if p.pod == nil || s.placeSubject(&ev) != nil {
		return treatment{}, false
	}
	s.update()

	t := treatment{namespace: p.Namespace, protocol: p.protocol, port: p.port}
	if chain := s.rules.isolated[d][ev.pod.at]; chain != nil {
		t.chain = chain.name
	}
	return t, true
}
