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

// forward is the store of the rules of [Config].AcceptForward, which are one key.
type forward struct{ f *Backend }

const forwardKey = "forward chains with the policy drop"

// An admission is the desired or observed state of the AcceptForward rules.
type admission struct {
	podCIDRs []netip.Prefix
	differs  bool
}

func (a admission) equal(o admission) bool {
	return a.differs == o.differs && slices.Equal(a.podCIDRs, o.podCIDRs)
}

func formatAdmission(key string, a admission) string {
	switch {
	case a.differs:
		return key + " have other rules"
	case len(a.podCIDRs) == 0:
		return key + " do not have rules of this network"
	}
	return fmt.Sprintf("%s accept %v", key, a.podCIDRs)
}

// admission returns the desired state.
func (f *Backend) admission() admission {
	if self := f.self.Load(); self != nil && f.accepts {
		return admission{podCIDRs: self.PodCIDRs}
	}
	return admission{}
}

// admissions has the last observation of the AcceptForward rules.
type admissions struct {
	mu    sync.Mutex
	cache firewall.Cache
	right bool      // the kernel had the desired rules
	due   time.Time // of the next check between rounds
}

// Observe implements [reconcile.Store].
func (s forward) Observe(context.Context) (map[string]admission, error) {
	a := &s.f.admitted
	a.mu.Lock()
	defer a.mu.Unlock()

	have := s.f.admission()
	right, err := s.f.admits(have)
	a.right, have.differs = right, !right
	return map[string]admission{forwardKey: have}, err
}

// admits reports whether the kernel's rules match want. The caller holds f.admitted.mu.
func (f *Backend) admits(want admission) (right bool, err error) {
	a := &f.admitted
	err = f.inNetNS(func() (err error) {
		right, err = f.firewall.Admits(&a.cache, f.config.shortName(), want.podCIDRs)
		return err
	})
	if a.cache.Rest > 0 {
		a.due = time.Now().Add(a.cache.Rest)
	}
	return right, err
}

// admissionLost reports whether the rules were correct and no longer are. The engine retries a failed repair itself.
func (f *Backend) admissionLost() bool {
	a := &f.admitted
	a.mu.Lock()
	defer a.mu.Unlock()

	if time.Now().Before(a.due) {
		return false
	}
	right, err := f.admits(f.admission())
	if err != nil {
		return false
	}

	lost := a.right && !right
	a.right = right
	return lost
}

// admissionPending reports whether rules are wanted that the chains do not have yet.
func (f *Backend) admissionPending() bool {
	if !f.accepts {
		return false
	}

	f.admitted.mu.Lock()
	defer f.admitted.mu.Unlock()
	right, _ := f.admits(f.admission())
	return !right
}

// Apply implements [reconcile.Store].
func (s forward) Apply(_ context.Context, _ string, want admission, _ *admission) error {
	a := &s.f.admitted
	a.mu.Lock()
	defer a.mu.Unlock()

	err := s.f.writeForwardRules(want.podCIDRs)
	a.right = err == nil
	return err
}

// Delete implements [reconcile.Store].
func (s forward) Delete(context.Context, string, admission) error { return s.f.writeForwardRules(nil) }

// writeForwardRules makes the forward chains accept the Pod CIDRs. Without any, it removes the network's rules.
func (f *Backend) writeForwardRules(podCIDRs []netip.Prefix) error {
	err := f.inNetNS(func() error { return f.firewall.Admit(f.config.shortName(), podCIDRs) })
	if len(podCIDRs) == 0 && errors.Is(err, errors.ErrUnsupported) {
		return nil
	}
	return err
}
