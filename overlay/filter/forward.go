package filter

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/cnikit/cnikit/internal/advice"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/firewall"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/reconcile"
)

// forward is the store of our rules in the host's forward chains, which are one key.
type forward struct{ backend *Backend }

const forwardKey = "forward chains with the policy drop"

// A forwardState is the desired or observed state of these rules.
type forwardState struct {
	podCIDRs []netip.Prefix
	differs  bool

	untouched bool // nobody has changed our rules, so a difference is no drift
}

func isUntouched(_, observed forwardState) bool { return observed.untouched }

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

// forwardCheck has the last observation of the forward rules.
type forwardCheck struct {
	mu     sync.Mutex
	cache  firewall.AdmitCache
	inSync bool      // the kernel had the desired rules
	due    time.Time // of the next check between rounds

	admission  firewall.Admission
	nodes      *nodes   // that the admission is for
	inside     []string // likewise
	knowsLinks bool     // no link or address has changed since
}

// Observe implements [reconcile.Store].
func (s forward) Observe(ctx context.Context) (map[string]forwardState, error) {
	a := &s.backend.forwardCheck
	a.mu.Lock()
	defer a.mu.Unlock()

	a.knowsLinks = false
	have := s.backend.desiredForward()
	right, err := s.backend.admits(ctx, have)
	have.differs, have.untouched = !right, a.cache.Untouched
	a.inSync = a.inSync || right // a plan observes too, but repairs nothing
	return map[string]forwardState{forwardKey: have}, err
}

// admits reports whether the kernel's rules match want. The caller holds f.forwardCheck.mu.
func (f *Backend) admits(ctx context.Context, want forwardState) (right bool, err error) {
	a := &f.forwardCheck
	if err := f.refreshAdmission(ctx, want.podCIDRs); err != nil {
		return false, err
	}

	err = f.inNetNS(func() (err error) {
		right, err = f.firewall.Admits(&a.cache, f.config.shortName(), a.admission)
		return err
	})
	if a.cache.Rest > 0 {
		a.due = time.Now().Add(a.cache.Rest)
	}
	return right, err
}

// forwardInterval is short, because pods are cut off until the rules are back. It is a multiple of the interval at
// which nftables is polled, so that it causes no further wake-ups.
const forwardInterval = 400 * time.Millisecond

// watchForward triggers a repair when the host's rules, its links or the nodes have changed, until ctx ends.
func (f *Backend) watchForward(ctx context.Context, trigger func(...reconcile.Target)) error {
	check := func(ctx context.Context) {
		if f.admissionLost(ctx) {
			trigger(f.forward)
		}
	}

	poll := func(ctx context.Context) error {
		defer f.holdForwardSocket()()
		for wait.Tick(ctx, forwardInterval) {
			check(ctx)
		}
		return nil
	}

	followLinks := func(ctx context.Context) error {
		return f.afterLinkChanges(ctx, func() error {
			f.forwardCheck.mu.Lock()
			f.forwardCheck.knowsLinks = false
			urgent := len(f.forwardCheck.cache.Opened) > 0 // a pod may have a link that no rule names
			f.forwardCheck.mu.Unlock()

			if urgent {
				check(ctx)
			}
			return nil
		})
	}

	return wait.Together(ctx, poll, followLinks)
}

// holdForwardSocket gives the checks a socket until release is called, because opening one costs more than the rest of
// a check that finds nothing new.
func (f *Backend) holdForwardSocket() (release func()) {
	var conn *nft.Conn
	err := f.inNetNS(func() (err error) {
		conn, err = nft.Open(nil, familyInet, "")
		return err
	})
	if err != nil { // each check tries by itself, and the target reports the error
		return func() {}
	}

	use := func(c *nft.Conn) {
		f.forwardCheck.mu.Lock()
		defer f.forwardCheck.mu.Unlock()
		f.forwardCheck.cache.Conn = c
	}
	use(conn)
	return func() {
		use(nil)
		conn.Close()
	}
}

// admissionLost reports whether the rules were correct and no longer are. The engine retries a failed repair itself.
func (f *Backend) admissionLost(ctx context.Context) bool {
	a := &f.forwardCheck
	a.mu.Lock()
	defer a.mu.Unlock()

	if time.Now().Before(a.due) {
		return false
	}
	right, err := f.admits(ctx, f.desiredForward())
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

	ctx := nl.WithView(context.Background(), f.view.Load()) //nolint:forbidigo // it only carries the view
	right, _ := f.admits(ctx, f.desiredForward())
	return !right
}

// openings returns the chains with our rules, as of the last observation or [Backend.Obstacles].
func (f *Backend) openings() []firewall.Opening {
	f.forwardCheck.mu.Lock()
	defer f.forwardCheck.mu.Unlock()
	return f.forwardCheck.cache.Opened
}

// ForwardFindings returns a note for each chain whose drop policy our rules override, which says what strangers can
// reach, and a warning for each host port whose verdict in the host's input chains cannot be told. If an earlier
// release had opened such a port, it stays open, and a blocker comes with the warning. It does no I/O, and describes
// the last observation or call of [Backend.Obstacles].
func (f *Backend) ForwardFindings() (found reconcile.Findings) {
	for _, o := range f.openings() {
		found = append(found, openedNote(o))

		for _, d := range o.Doubts {
			warning := doubtWarning(o.Chain, d)
			found = append(found, warning)
			if d.Kept {
				warning.Level = reconcile.Blocker
				found = append(found, warning)
			}
		}
	}
	return found
}

const forwardAdvice = "see " + advice.RepoURL + "docs/run/prepare-hosts.md#forward-with-the-policy-drop"

func openedNote(o firewall.Opening) reconcile.Finding {
	note := reconcile.Finding{Level: reconcile.Note, Code: codes.FirewallOpened, Subject: o.Chain}
	note.Message = "the network's rules override the drop policy of " + o.Chain
	if !o.Closed {
		note.Message += "; the host accepts incoming connections, so other hosts can also reach pods, host ports and " +
			"NodePorts unless a rule in that chain drops them"
		note.Fix = "if they should be closed, " + forwardAdvice
		return note
	}

	note.Message += " for the cluster's own traffic; other hosts reach host ports only as far as the input chains allow"
	note.Fix = "to open a NodePort, run `ufw allow NODE_PORT/tcp`; a load balancer's IP needs the same for its port " +
		"with IPVS, or `ufw route allow proto tcp to POD_RANGE port POD_PORT` in kube-proxy's nftables mode; " +
		"its iptables mode opens most of them before ufw can refuse; " + forwardAdvice
	return note
}

func doubtWarning(chain string, d firewall.Doubt) reconcile.Finding {
	port := fmt.Sprintf("%d/%s", d.Port, d.Protocol)
	effect := "so " + chain + " drops the connections in doubt"
	if d.Kept {
		effect = "so it stays open in " + chain + ", but only until its pod or the firewall restarts"
	}

	return reconcile.Finding{
		Code: codes.HostPortUndecided, Subject: port,
		Message: "cannot tell whom the host's input chains admit to the host port " + port +
			", as with a rate limit or an ipset, " + effect,
		Fix: fmt.Sprintf("decide with a forward rule for the pod's port, such as "+
			"`ufw route allow proto %s to %s port %d`, or the same with limit or deny", d.Protocol, d.PodCIDR, d.PodPort),
	}
}

// Apply implements [reconcile.Store].
func (s forward) Apply(ctx context.Context, _ string, want forwardState, _ *forwardState) error {
	return s.backend.writeForwardRules(ctx, want.podCIDRs)
}

// Delete implements [reconcile.Store].
func (s forward) Delete(ctx context.Context, _ string, _ forwardState) error {
	return s.backend.writeForwardRules(ctx, nil)
}

// writeForwardRules makes the forward chains accept the network's packets. Without Pod CIDRs, it removes its rules.
func (f *Backend) writeForwardRules(ctx context.Context, podCIDRs []netip.Prefix) error {
	a := &f.forwardCheck
	a.mu.Lock()
	defer a.mu.Unlock()

	err := f.refreshAdmission(ctx, podCIDRs)
	if err == nil {
		err = f.inNetNS(func() error { return f.firewall.Admit(&a.cache, f.config.shortName(), a.admission) })
	}
	if len(podCIDRs) == 0 && errors.Is(err, errors.ErrUnsupported) {
		err = nil
	}

	a.inSync = err == nil
	return err
}
