package main

import (
	"cmp"
	"context"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"
)

// The kinds of probes, and their IP families.
const (
	kindPod      = "pod"
	kindTransfer = "transfer"
	kindService  = "service"
	kindDNS      = "dns"
	kindPolicy   = "policy"

	ipv4 = "IPv4"
	ipv6 = "IPv6"
)

func kinds() []string { return []string{kindPod, kindTransfer, kindService, kindDNS, kindPolicy} }

// A probe is one attempt from the client pod of a node.
type probe struct {
	Kind    string `json:"kind"`
	Family  string `json:"family"`
	From    string `json:"from"`
	To      string `json:"to,omitempty"` // empty for DNS
	Error   string `json:"error,omitempty"`
	Skipped string `json:"skipped,omitempty"` // why it proves nothing

	from, to  *site
	address   netip.Addr // of the server or its Service
	connected bool       // to the main port
	optional  bool       // the cluster is healthy although the probe is skipped
}

func (p *probe) failed() bool { return p.Error != "" && p.Skipped == "" }
func (p *probe) passed() bool { return p.Error == "" && p.Skipped == "" }

func (p *probe) target(port uint16) string { return netip.AddrPortFrom(p.address, port).String() }

// next returns a probe of another kind on the same path.
func (p *probe) next(kind string) *probe {
	return &probe{Kind: kind, Family: p.Family, From: p.From, To: p.To, from: p.from, to: p.to, address: p.address}
}

func familyOf(a netip.Addr) string {
	if a.Is4() {
		return ipv4
	}
	return ipv6
}

// podProbes pairs each site with itself and with its two neighbors on either side of a ring. That is every pair of up
// to five sites, and beyond that still enough to tell a bad node from its peers.
func podProbes(sites []*site) (probes []*probe) {
	for i, from := range sites {
		var peers []int
		for offset := -2; offset <= 2; offset++ {
			peers = append(peers, (i+offset+2*len(sites))%len(sites))
		}
		slices.Sort(peers)
		for _, j := range slices.Compact(peers) {
			to := sites[j]
			for _, ip := range to.server.Status.PodIPs {
				address, err := netip.ParseAddr(ip.IP)
				if err == nil && from.has(familyOf(address)) {
					path := probe{Family: familyOf(address), From: from.Name, To: to.Name, from: from, to: to, address: address}
					probes = append(probes, path.next(kindPod))
				}
			}
		}
	}
	return probes
}

// has reports whether the client has an address of the family.
func (s *site) has(family string) bool {
	for _, ip := range s.client.Status.PodIPs {
		if address, err := netip.ParseAddr(ip.IP); err == nil && familyOf(address) == family {
			return true
		}
	}
	return false
}

// An echoResult is what the agent's command echo prints for an address or a name.
type echoResult struct {
	Connected bool
	Addresses []string
	Error     string
}

// failure returns "" only for a connection that has worked.
func (r echoResult) failure() string {
	if r.Connected {
		return r.Error
	}
	return cmp.Or(r.Error, "echo has printed no result")
}

// An attempt describes one round of probes.
type attempt struct {
	flag     string        // of echo, for the targets
	patience time.Duration // for each step
	targets  func(*probe) []string
	judge    func(*probe, []echoResult) // gets one result for each target
}

// try runs the probes, with one exec for each client.
func (t *testbed) try(ctx context.Context, probes []*probe, a attempt) {
	byClient := map[*site][]*probe{}
	for _, one := range probes {
		byClient[one.from] = append(byClient[one.from], one)
	}
	each(ctx, slices.Collect(maps.Keys(byClient)), func(s *site) {
		var targets []string
		for _, one := range byClient[s] {
			targets = append(targets, a.targets(one)...)
		}
		in := program{t.space.Name, s.client.Name, "echo", t.executableOn(s.node)}
		out, err := t.exec(ctx, t.timeout+2*a.patience, in,
			"echo", a.flag+"="+strings.Join(slices.Compact(targets), ","), "-timeout="+a.patience.String())
		var results map[string]echoResult
		err = cmp.Or(err, out.decode(&results))
		for _, one := range byClient[s] {
			one.Error, one.Skipped = "", ""
			if err != nil {
				one.Skipped = err.Error()
				continue
			}
			var own []echoResult
			for _, target := range a.targets(one) {
				own = append(own, results[target])
			}
			a.judge(one, own)
		}
	})
}

// suspects returns the nodes that explain the failures: those with the most, then those with the most of the rest.
func suspects(probes []*probe) []string {
	blamed := map[string]bool{}
	for failed := filter(probes, (*probe).failed); len(failed) > 0; {
		counts := map[string]int{}
		for _, one := range failed {
			counts[one.From]++
			if one.To != "" {
				counts[one.To]++
			}
		}
		most := slices.Max(slices.Collect(maps.Values(counts)))
		for name, count := range counts {
			if count == most {
				blamed[name] = true
			}
		}
		failed = filter(failed, func(one *probe) bool { return !blamed[one.From] && !blamed[one.To] })
	}
	return slices.Sorted(maps.Keys(blamed))
}

func filter[T any](all []T, keep func(T) bool) []T {
	return slices.DeleteFunc(slices.Clone(all), func(one T) bool { return !keep(one) })
}
