package policy

// Verdicts implements opaque.Simulation. Equal cells of the result share their memory.
func (s *simulation) Verdicts(q Question, clients, servers []End, ports []string) [][][]Verdict {
	cells := make([]cell, len(clients)*len(servers))
	for i, family := range []int{4, 6} {
		s.reset()
		c := comparison{s, &explainer{Question: q, known: s.index, simulate: s.onlyVerdict}, family}
		senders, receivers := c.parties(clients, nil), c.parties(servers, ports)
		if len(senders) == 0 || len(receivers) == 0 || !c.explainer.covers(family, false /* anywhere */) {
			continue
		}

		record := func(p partyPair, r rank) {
			both := &cells[p.client.n*len(servers)+p.server.n][i]
			*both = max(*both, r)
		}
		c.judge(egress, senders, receivers, record)
		c.judge(ingress, receivers, senders, record)
	}
	return tableOf(cells, len(clients), len(servers))
}

// A cell has the verdicts of a pair for IPv4 and IPv6. There may be millions of pairs, so it is small.
type cell [2]rank

// tableOf converts cells, which are ordered by row.
func tableOf(cells []cell, rows, columns int) [][][]Verdict {
	converted := map[cell][]Verdict{}
	table := make([][][]Verdict, rows)
	for i := range table {
		table[i] = make([][]Verdict, columns)
		for j, c := range cells[i*columns:][:columns] {
			if converted[c] == nil {
				converted[c] = c.verdicts()
			}
			table[i][j] = converted[c]
		}
	}
	return table
}

func (c cell) verdicts() (all []Verdict) {
	for _, r := range c {
		if r != 0 {
			all = append(all, r.verdict())
		}
	}
	return all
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

// mayShare reports whether the verdict of the pod p for a peer follows from p's treatment and the peer's class. A peer
// without an IP must be placed, which must not change what the budget of p's node admits; see [index.roomPerSet].
func (p *party) mayShare(peer *party, room int) bool {
	if peer.pod == nil || peer.pod == p.pod {
		return false
	}

	sameNode := p.Node != "" && p.Node == peer.Node
	return peer.at.IsValid() || (!sameNode && peer.fits(room))
}

// judge records one direction's verdict for each pair. It takes one pod after the other, so that the pod's node is
// compiled once for all peers.
func (c comparison) judge(d direction, pods, peers []*party, record func(partyPair, rank)) {
	s := c.simulation
	classes := newPeerClasses(s.index, peers)
	shared := map[treatment]*sharedVerdicts{}
	for _, pod := range pods {
		var known *sharedVerdicts
		room := 0
		if t, found := c.treatmentOf(pod, d); found {
			if shared[t] == nil {
				classOf, count := classes.under(s.rules.isolated[d][s.at])
				shared[t] = &sharedVerdicts{classOf: classOf, byClass: make([]rank, count)}
			}
			known, room = shared[t], s.roomPerSet()
		}

		for i, peer := range peers {
			if !c.explainer.covers(c.family, pod.unconstrained && peer.unconstrained) {
				continue
			}

			pair := partyPair{client: pod, server: peer}
			if d == ingress {
				pair = partyPair{client: peer, server: pod}
			}

			verdict := new(rank)
			if known != nil && pod.mayShare(peer, room) {
				verdict = &known.byClass[known.classOf[i]]
			}
			if *verdict == 0 {
				*verdict = c.explainer.decide(evaluation{
					direction: d, pod: pod.endpoint, peer: peer.endpoint, protocol: pair.server.protocol, port: pair.server.port,
				}).Verdict.rank()
			}
			record(pair, *verdict)
		}
	}
}

// sharedVerdicts has the verdicts of the pods with one treatment.
type sharedVerdicts struct {
	classOf []int  // see [peerClasses.under]
	byClass []rank // 0: not judged yet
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
