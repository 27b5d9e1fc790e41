package policy

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"

	"github.com/cnikit/cnikit/internal/netns"
	"github.com/cnikit/cnikit/internal/nft"
	"github.com/cnikit/cnikit/internal/nl"
	"github.com/cnikit/cnikit/reconcile"
)

// Cleanup removes the table of c.Network in c.NetNS, which ends all isolation. A missing table is not an error. The settings of
// br_netfilter stay, because kube-proxy needs them, too.
func Cleanup(ctx context.Context, c Config) error {
	if err := (&kernel{Config: c}).Delete(ctx, c.table(), layout{}); !errors.Is(err, errors.ErrUnsupported) {
		return err
	}
	return nil
}

// kernel is the store of the table.
type kernel struct {
	Config
	report func(layout, error) // after each read, and around each write

	mu     sync.Mutex
	writer *nft.Writer // watch ignores its commits; nil unless watch runs
}

var _ reconcile.Store[string, layout] = (*kernel)(nil)

// Observe implements [reconcile.Store].
func (k *kernel) Observe(context.Context) (map[string]layout, error) {
	var have layout
	err := k.open(func(w *nft.Writer) (err error) {
		have.Ruleset, err = w.Read()
		have.bypassed = have.filtersBridge() && !bridgesCallRules()
		return err
	})
	k.report(have, err)
	if have.Chains == nil {
		return nil, err
	}
	return map[string]layout{k.table(): have}, err
}

// Apply implements [reconcile.Store]. Without br_netfilter it fails, but writes the rules for routed packets.
func (k *kernel) Apply(_ context.Context, _ string, want layout, observed *layout) error {
	var have layout
	if observed != nil {
		have = *observed
	}
	k.report(layout{revision: have.revision, bypassed: have.bypassed}, nil) // the content is unknown during the write
	err := k.open(func(w *nft.Writer) error {
		before, err := update(w, have.Ruleset, want.Ruleset)
		if err != nil {
			return err
		}
		if want.filtersBridge() && (have.bypassed || !have.filtersBridge()) {
			err = makeBridgesCallRules()
		}
		have = want
		have.bypassed = err != nil
		if err := revoke(w, want.rules, want.redirected(before)); err != nil {
			k.Log.Warn("connections from before a policy stay open", "error", err)
		}
		return err
	})
	k.report(have, err)
	return err
}

// Delete implements [reconcile.Store].
func (k *kernel) Delete(context.Context, string, layout) error { return k.open((*nft.Writer).Remove) }

// update writes the difference, and returns the previous content. After a change by another program it reads the table again, and as
// the last resort replaces it.
func update(w *nft.Writer, have, want nft.Ruleset) (nft.Ruleset, error) {
	if w.Update(have, want) == nil {
		return have, nil
	}
	have, err := w.Read()
	if err != nil || w.Update(have, want) == nil {
		return have, err
	}
	return have, w.Update(nft.Ruleset{}, want)
}

// revoke forgets the denied connections of some addresses. They began before the policy, or with an earlier owner of the address.
func revoke(w *nft.Writer, r *Rules, of map[netip.Addr]bool) error {
	if len(of) == 0 {
		return nil
	}
	addresses, err := net.InterfaceAddrs()
	if err != nil {
		return err
	}
	node := map[netip.Addr]bool{}
	for _, a := range addresses {
		if p, err := netip.ParsePrefix(a.String()); err == nil {
			node[p.Addr()] = true
		}
	}
	return w.Forget(func(f nft.Flow) bool {
		own := node[f.From] || node[f.To.Addr()] || f.From.IsLoopback()
		return !own && (of[f.From] || of[f.To.Addr()]) && !r.Allows(Protocol(f.Protocol), f.From, f.To)
	})
}

// CheckBridges returns an error if the kernel cannot pass the packets of a bridge to the rules. It does not change anything.
func CheckBridges() error {
	c, err := nl.Open()
	if err != nil {
		return err
	}
	defer c.Close()
	if _, err := c.Sysctl(bridgeSettings()[0]); err != nil {
		return fmt.Errorf("policies cannot hold between the pods of this node: %w; load the module br_netfilter", err)
	}
	return nil
}

func bridgeSettings() []string {
	return []string{"net/bridge/bridge-nf-call-iptables", "net/bridge/bridge-nf-call-ip6tables"}
}

func bridgesCallRules() bool {
	c, err := nl.Open()
	if err != nil {
		return false
	}
	defer c.Close()
	return !slices.ContainsFunc(bridgeSettings(), func(key string) bool {
		value, _ := c.Sysctl(key) // the repair reports the error
		return value != "1"
	})
}

func makeBridgesCallRules() error {
	c, err := nl.Open()
	if err != nil {
		return err
	}
	defer c.Close()
	for _, key := range bridgeSettings() {
		if _, err := c.SetSysctl(key, "1"); err != nil {
			return fmt.Errorf("policies do not hold between the pods of this node: %w; load the module br_netfilter, and set the value", err)
		}
	}
	return nil
}

// watch calls changed at its start, and after each change of the table by another program, until ctx ends.
func (k *kernel) watch(ctx context.Context, changed func()) error {
	var w *nft.Writer
	var watcher *nft.Watcher
	err := k.inside(func() (err error) {
		if w, err = nft.WriteTable(familyINet, k.table()); err != nil {
			return err
		}
		if watcher, err = w.Watcher(); err != nil {
			w.Close()
		}
		return err
	})
	if err != nil {
		return err
	}
	defer watcher.Close()
	defer w.Close()
	k.use(w)
	defer k.use(nil)
	watcher.Run(ctx, changed)
	return nil
}

func (k *kernel) use(w *nft.Writer) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.writer = w
}

// open runs a function with the table, in its network namespace.
func (k *kernel) open(do func(*nft.Writer) error) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.inside(func() error {
		if k.writer != nil {
			return do(k.writer)
		}
		w, err := nft.WriteTable(familyINet, k.table())
		if err != nil {
			return err
		}
		defer w.Close()
		return do(w)
	})
}

func (k *kernel) inside(do func() error) error {
	if k.NetNS == "" {
		return do()
	}
	ns, err := netns.Open(k.NetNS)
	if err != nil {
		return err
	}
	defer func() { _ = ns.Close() }()
	return ns.Do(do)
}
