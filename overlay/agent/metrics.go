package agent

import (
	"strings"

	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/overlay/agent/internal/gc"
	"github.com/cnikit/cnikit/overlay/agent/internal/probe"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/reconcile"
)

func (a *agent) ownMetrics() []Metric {
	o := a.opts
	version, _, _ := strings.Cut(strings.TrimPrefix(o.build, o.Program+" "), " ")

	return []Metric{
		{
			Name: "cnikit_agent_info", Help: "Always 1.", Labels: []string{"node", "network", "version"},
			Read: func(add func(float64, ...string)) { add(1, o.Node, o.Network, version) },
		},
		gauge("cnikit_agent_ready", "Whether pods can be attached and /healthz succeeds.",
			func() float64 { return oneIf(a.lastReport().Ready && a.probes.Health() == nil) }),
		gauge("cnikit_agent_warnings", "Faults of this host that the agent does not repair.",
			func() float64 { return float64(len(a.lastReport().Warnings)) }),
		{
			Name: "cnikit_agent_findings", Labels: []string{"code"}, Read: a.readFindings,
			Help: "The faults counted in cnikit_agent_warnings, by finding code.",
		},
		{
			Name: "cnikit_agent_findings_by_level", Labels: []string{"level", "code"}, Read: a.readFindingsByLevel,
			Help: "All findings of the status, including blockers and notes.",
		},
		gauge("cnikit_agent_pod_mtu_bytes", "Pod MTU; 0 while it is unknown.",
			func() float64 { return float64(a.lastReport().MTU) }),
		{
			Name: "cnikit_agent_pod_addresses", Labels: []string{"family", "state"}, Read: a.readAddresses,
			Help: "Pod IPs of this node, by family and state: used or free.",
		},
	}
}

func (a *agent) readFindings(add func(float64, ...string)) {
	counts := map[string]float64{}
	for _, f := range a.lastReport().Of(reconcile.Warning, reconcile.Advisory) {
		counts[f.Code]++
	}
	for code, count := range counts {
		add(count, code)
	}
}

func (a *agent) readFindingsByLevel(add func(float64, ...string)) {
	counts := map[[2]string]float64{}
	for _, f := range a.lastReport().All() {
		counts[[2]string{f.Level.String(), f.Code}]++
	}
	for labels, count := range counts {
		add(count, labels[:]...)
	}
}

// readAddresses reports the fullest range set of each family, because a pod needs an IP from every set.
func (a *agent) readAddresses(add func(float64, ...string)) {
	free := func(f ipam.Figures) uint64 { return f.Size - f.Used }
	fullest := map[string]ipam.Figures{}
	for _, set := range a.files.Usage() {
		family := "ipv6"
		if set.Ranges[0].Range.Start.Is4() {
			family = "ipv4"
		}
		if other, ok := fullest[family]; !ok || free(set.Figures) < free(other) {
			fullest[family] = set.Figures
		}
	}

	for family, figures := range fullest {
		add(float64(figures.Used), family, "used")
		add(float64(free(figures)), family, "free")
	}
}

func probeMetrics(p *probe.Prober) []Metric {
	return []Metric{
		{
			Name: "cnikit_probe_pings_total", Help: "Pings to other nodes by result: answered or lost.",
			Labels: []string{"result"},
			Read: func(add func(float64, ...string)) {
				counts := p.Counts()
				add(float64(counts.Answered), "answered")
				add(float64(counts.Lost), "lost")
			},
		},
		gauge("cnikit_probe_round_trip_seconds_total", "Sum of the round-trip times of answered pings.",
			func() float64 { return p.Counts().Waited.Seconds() }),
		gauge("cnikit_probe_unreachable_peers", "Nodes that did not answer their last probe.",
			func() float64 { return float64(len(p.Problems())) }),
	}
}

func sweepMetric(s *gc.Sweeper) Metric {
	return Metric{
		Name: "cnikit_" + s.Name + "_results_total", Help: s.Counted + ", by result: " + strings.Join(s.Results, ", ") + ".",
		Labels: []string{"result"},
		Read: func(add func(float64, ...string)) {
			for _, result := range s.Results {
				add(float64(s.Count(result)), result)
			}
		},
	}
}

func filterMetrics(backend *filter.Backend) []Metric {
	return []Metric{
		{
			Name: "cnikit_filter_dropped_packets_total", Labels: []string{"sender"},
			Help: "Packets to the tunnel that the agent's rules have dropped, by sender: unknown, pod or client.",
			Read: func(add func(float64, ...string)) {
				if drops, err := backend.Drops(); err == nil {
					add(float64(drops.OfUnknownSources), "unknown")
					add(float64(drops.OfPods), "pod")
					add(float64(drops.OfClients), "client")
				}
			},
		},
		gauge("cnikit_filter_tunnel_tracked", "Whether conntrack tracks tunnel packets.",
			func() float64 { return oneIf(backend.Tracked() != "") }),
	}
}

// gauge returns a metric without labels.
func gauge(name, help string, read func() float64) Metric {
	return Metric{Name: name, Help: help, Read: func(add func(float64, ...string)) { add(read()) }}
}

func oneIf(condition bool) float64 {
	if condition {
		return 1
	}
	return 0
}
