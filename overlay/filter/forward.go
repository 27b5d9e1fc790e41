package filter

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/cnikit/cnikit/internal/kernel/firewall"
)

// forward is the store of our rules in the host's forward chains, which are one key.
type forward struct{ backend *Backend }

const forwardKey = "forward chains with the policy drop"

// A forwardState is the desired or observed state of these rules.
type forwardState struct {
	podCIDRs []netip.Prefix
	differs  bool
}

func (a forwardState) equal(o forwardState) bool {
	return a.differs == o.differs && slices.Equal(a.podCIDRs, o.podCIDRs)
}

func formatForward(key string, a forwardState) string {
	switch {
	case a.differs:
		return key + " have other rules"
	case len(a.podCIDRs) == 0:
		return key + " do not have rules of this network"
	}
	return fmt.Sprintf("%s accept %v", key, a.podCIDRs)
}

// desiredForward returns the desired state.
func (f *Backend) desiredForward() forwardState {
	if self := f.self.Load(); self != nil && f.accepts {
		return forwardState{podCIDRs: self.PodCIDRs}
	}
	return forwardState{}
}

// admission adds the tunnel to the Pod CIDRs. When a NodePort or load balancer leads to another node's pod, neither
// address is in this node's Pod CIDRs, and kube-proxy's nftables mode does not accept the packet either.
func (f *Backend) admission(podCIDRs []netip.Prefix) firewall.Admission {
	if !f.tunnel.known() { // the device may carry other traffic
		return firewall.Admission{Prefixes: podCIDRs}
	}
	return firewall.Admission{Prefixes: podCIDRs, Link: f.tunnel.device}
}

// forwardCheck has the last observation of the forward rules.
type forwardCheck struct {
	mu     sync.Mutex
	cache  firewall.Cache
	inSync bool      // the kernel had the desired rules
	due    time.Time // of the next check between rounds
}

// Observe implements [reconcile.Store].
func (s forward) Observe(context.Context) (map[string]forwardState, error) {
	a := &s.backend.forwardCheck
	a.mu.Lock()
	defer a.mu.Unlock()

	have := s.backend.desiredForward()
	right, err := s.backend.admits(have)
	a.inSync, have.differs = right, !right
	return map[string]forwardState{forwardKey: have}, err
}

// admits reports whether the kernel's rules match want. The caller holds f.forwardCheck.mu.
func (f *Backend) admits(want forwardState) (right bool, err error) {
	a := &f.forwardCheck
	err = f.inNetNS(func() (err error) {
		right, err = f.firewall.Admits(&a.cache, f.config.shortName(), f.admission(want.podCIDRs))
		return err
	})
	if a.cache.Rest > 0 {
		a.due = time.Now().Add(a.cache.Rest)
	}
	return right, err
}

// admissionLost reports whether the rules were correct and no longer are. The engine retries a failed repair itself.
func (f *Backend) admissionLost() bool {
	a := &f.forwardCheck
	a.mu.Lock()
	defer a.mu.Unlock()

	if time.Now().Before(a.due) {
		return false
	}
	right, err := f.admits(f.desiredForward())
	if err != nil {
		return false
	}

	lost := a.inSync && !right
	a.inSync = right
	return lost
}

// forwardPending reports whether rules are wanted that the chains do not have yet.
func (f *Backend) forwardPending() bool {
	if !f.accepts {
		return false
	}

	f.forwardCheck.mu.Lock()
	defer f.forwardCheck.mu.Unlock()
	right, _ := f.admits(f.desiredForward())
	return !right
}

// OpenedChains describes the chains whose drop policy our rules override, as of the last observation or
// [Backend.Obstacles]. That policy no longer keeps other hosts from pods, host ports and NodePorts.
func (f *Backend) OpenedChains() []string {
	f.forwardCheck.mu.Lock()
	defer f.forwardCheck.mu.Unlock()
	return slices.Clone(f.forwardCheck.cache.Opened)
}

// Apply implements [reconcile.Store].
func (s forward) Apply(_ context.Context, _ string, want forwardState, _ *forwardState) error {
	a := &s.backend.forwardCheck
	a.mu.Lock()
	defer a.mu.Unlock()

	err := s.backend.writeForwardRules(want.podCIDRs)
	a.inSync = err == nil
	return err
}

// Delete implements [reconcile.Store].
func (s forward) Delete(context.Context, string, forwardState) error {
	return s.backend.writeForwardRules(nil)
}

// writeForwardRules makes the forward chains accept the Pod CIDRs. Without any, it removes the network's rules.
func (f *Backend) writeForwardRules(podCIDRs []netip.Prefix) error {
	err := f.inNetNS(func() error { return f.firewall.Admit(f.config.shortName(), f.admission(podCIDRs)) })
	if len(podCIDRs) == 0 && errors.Is(err, errors.ErrUnsupported) {
		return nil
	}
	return err
}
