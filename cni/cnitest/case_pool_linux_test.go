package cnitest_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

type poolConfig struct {
	IPAM struct {
		Pools []netip.Prefix `json:"pools"`
	} `json:"ipam"`
}

// poolPlugin is an IPAM plugin with keys of its own. Its leases outlive a case, like leases in a cluster, and it
// assigns a freed address last.
type poolPlugin struct {
	fault   string
	builtIn netip.Prefix // the pool of a configuration without one

	mu     sync.Mutex
	leases map[netip.Addr]cni.Attachment
	last   map[netip.Prefix]netip.Addr
}

type poolRequest = cni.Request[poolConfig]

func (p *poolPlugin) pools(r *poolRequest) []netip.Prefix {
	if p.builtIn.IsValid() {
		return []netip.Prefix{p.builtIn}
	}
	return r.Config.IPAM.Pools
}

func (p *poolPlugin) free(pool netip.Prefix) (netip.Addr, bool) {
	for _, addr := range []netip.Addr{p.last[pool].Next(), pool.Addr().Next()} {
		for ; pool.Contains(addr); addr = addr.Next() {
			if _, taken := p.leases[addr]; !taken || p.fault == "wraps" {
				return addr, true
			}
		}
	}
	return netip.Addr{}, false
}

func (p *poolPlugin) drop(match func(cni.Attachment) bool) {
	maps.DeleteFunc(p.leases, func(_ netip.Addr, owner cni.Attachment) bool { return match(owner) })
}

func (p *poolPlugin) has(r *poolRequest) bool {
	owner := cni.Attachment{ContainerID: r.ContainerID, IfName: r.IfName}
	return slices.Contains(slices.Collect(maps.Values(p.leases)), owner)
}

func (p *poolPlugin) add(_ context.Context, r *poolRequest) (*cni.Result, error) {
	owner, result := cni.Attachment{ContainerID: r.ContainerID, IfName: r.IfName}, &cni.Result{}
	undo := func(fault bool, why string) (*cni.Result, error) {
		p.drop(func(a cni.Attachment) bool { return fault && a == owner })
		return nil, errors.New(why)
	}
	if p.has(r) {
		return undo(p.fault == "second-add-frees", "exists")
	}
	for _, pool := range p.pools(r) {
		addr, ok := p.free(pool)
		if !ok {
			return undo(p.fault != "keeps-first-pool", "full")
		}
		p.leases[addr], p.last[pool] = owner, addr
		result.IPs = append(result.IPs, cni.IP{Address: netip.PrefixFrom(addr, pool.Bits())})
	}
	return result, nil
}

func (p *poolPlugin) del(_ context.Context, r *poolRequest) error {
	p.drop(func(a cni.Attachment) bool {
		return a.ContainerID == r.ContainerID && (a.IfName == r.IfName || p.fault == "del-frees-all") &&
			(!r.NetNS.Gone || p.fault != "del-needs-namespace")
	})
	return nil
}

func (p *poolPlugin) Handle(ctx context.Context, inv cni.Invocation) ([]byte, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return cni.Plugin[poolConfig]{
		Type: "pools", Add: p.add, Del: p.del,
		Check: func(_ context.Context, r *poolRequest) error {
			if !p.has(r) {
				return errors.New("lease is gone")
			}
			return nil
		},
		Status: func(_ context.Context, r *poolRequest) error {
			if _, ok := p.free(p.pools(r)[len(p.pools(r))-1]); !ok {
				return errors.New("full")
			}
			return nil
		},
		GC: func(_ context.Context, r *poolRequest) error {
			p.drop(func(a cni.Attachment) bool { return p.fault != "gc-does-nothing" && !slices.Contains(r.Valid, a) })
			return nil
		},
	}.Handler().Handle(ctx, inv)
}

func TestIPAMWithItsOwnKeys(t *testing.T) {
	testenv.Long(t)
	testenv.NetAdmin(t)
	const all = `^(status/(exhausted|not-binding)|gc/(frees-addresses|empty-list)|ipam/([^h].*))$`
	dual := []string{"10.64.0.0/16", "fd00:64::/48"}
	for _, c := range []struct {
		fault, builtIn, run string
		want                map[cnitest.Verdict]int
	}{
		{"", "", all, map[cnitest.Verdict]int{cnitest.Kept: 9}},
		{"", "10.64.0.0/28", all, map[cnitest.Verdict]int{cnitest.Kept: 9}},
		{"", "10.0.0.0/8", all, map[cnitest.Verdict]int{cnitest.Kept: 3, cnitest.Skipped: 6}},
		{"wraps", "", "ipam/(distinct|del-own)", map[cnitest.Verdict]int{cnitest.Broken: 1, cnitest.Skipped: 1}},
		{"second-add-frees", "", "ipam/second-add", map[cnitest.Verdict]int{cnitest.Broken: 1}},
		{"keeps-first-pool", "", "ipam/failure-leaves-nothing", map[cnitest.Verdict]int{cnitest.Broken: 1}},
		{"del-needs-namespace", "", "ipam/del-frees", map[cnitest.Verdict]int{cnitest.Broken: 1}},
		{"del-frees-all", "", "ipam/del-own", map[cnitest.Verdict]int{cnitest.Broken: 1}},
		{"del-frees-all", "10.0.0.0/8", "ipam/del-own", map[cnitest.Verdict]int{cnitest.Broken: 1}},
		{"gc-does-nothing", "", "gc/frees-addresses", map[cnitest.Verdict]int{cnitest.Broken: 1}},
	} {
		t.Run(c.fault+" "+c.builtIn, func(t *testing.T) {
			t.Parallel()
			plugin := &poolPlugin{
				fault: c.fault, leases: map[netip.Addr]cni.Attachment{}, last: map[netip.Prefix]netip.Addr{},
			}
			pools, _ := json.Marshal(dual)
			if c.builtIn != "" {
				plugin.builtIn, pools = netip.MustParsePrefix(c.builtIn), []byte("[]")
			}
			r, err := cnitest.Examine(t.Context(), cnitest.Target{
				Handler: plugin, Profile: cnitest.ProfileIPAM,
				Config: fmt.Appendf(nil, `{"type": "pools", "ipam": {"type": "pools", "pools": %s}}`, pools),
			}, cnitest.Options{Run: c.run, Strict: true})
			require.NoError(t, err)
			got := map[cnitest.Verdict]int{}
			for _, o := range r.Outcomes {
				got[o.Verdict]++
				t.Logf("%s %s: %s%s", o.Verdict, o.ID(), o.Seen, o.Reason)
			}
			assert.Equal(t, c.want, got)
			if c.fault == "" {
				assert.Empty(t, plugin.leases, "the cases leave the pool as they found it")
			}
		})
	}
}
