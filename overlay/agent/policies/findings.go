package policies

import (
	"bytes"
	"errors"
	"slices"
	"strings"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// withCode turns each of the joined errors into a warning. It returns nil for nil.
func withCode(code string, err error) error { return withLevel(reconcile.Warning, code, err) }

// withLevel turns each of the joined errors into a finding. It returns nil for nil.
func withLevel(level reconcile.Level, code string, err error) error {
	var found []error
	for _, cause := range text.Causes(err) {
		found = append(found, reconcile.Finding{Level: level, Code: code, Message: cause})
	}
	return errors.Join(found...)
}

// faults returns the warnings and advisories. It also checks br_netfilter for blockers, which runs too often to read
// the host itself.
func (p *policies) faults() reconcile.Findings {
	p.unfiltered = !host.HasBridgeNetfilter() && conflist.KeysOf(p.node.Conflist())[0].Bridge != ""

	// Any tenant can spoof, so that must not fail the check of a node.
	spoofing := status.WithLevel(reconcile.Advisory, p.gate.spoofingFindings()...)
	return slices.Concat(p.enforcementGaps(), p.pluginFindings(), problemFindings(p.enforcer.Problems()), spoofing)
}

// problemFindings converts the enforcer's problems. A missing kernel module for counters or logging is only an
// advisory, because policies hold without it.
func problemFindings(problems []error) (found reconcile.Findings) {
	for _, err := range problems {
		f := reconcile.Finding{Message: err.Error()}
		errors.As(err, &f)
		if errors.Is(err, errors.ErrUnsupported) {
			f.Level = reconcile.Advisory
		}
		found = append(found, f)
	}
	return found
}

// enforcementGaps returns the reasons why a packet's actual verdict may differ from what the desired rules say.
func (p *policies) enforcementGaps() (found reconcile.Findings) {
	for _, cause := range text.Causes(loadError(&p.sourceErr), loadError(&p.peersErr)) {
		found = append(found, reconcile.Finding{Code: codes.PolicySourceError, Message: outdated + cause})
	}
	return append(found, p.writeFindings()...)
}

// pluginFindings warns if the cluster has policies but no plugin in the conflist sends notices.
func (p *policies) pluginFindings() reconcile.Findings {
	list := p.node.Conflist()
	if list == nil || !p.gate.hasPolicies() || bytes.Contains(list, []byte(`"`+conflist.NoticesType+`"`)) {
		return nil
	}

	return reconcile.Findings{{
		Code:    codes.PluginWithoutNotices,
		Message: "policies do not protect new pods until the kubelet reports their IPs",
		Fix:     `add {"type": "` + conflist.NoticesType + `"} after the first plugin of the conflist's template`,
	}}
}

// noteAllPods records why the source watches all Pods, or "" if it no longer has to.
func (p *policies) noteAllPods(reason string) {
	if reason != "" {
		p.node.Config().Log.Info("watching all Pods of the cluster", "reason", reason)
	}
	p.allPodsReason.Store(&reason)
	p.node.Refresh()
}

func (p *policies) watchNotes() reconcile.Findings {
	reason := p.allPodsReason.Load()
	if reason == nil || *reason == "" {
		return nil
	}
	return reconcile.Findings{{
		Level: reconcile.Note, Code: codes.AllPodsWatched,
		Message: "the agent watches all Pods of the cluster, because " + *reason,
	}}
}

// watchGrace is the time after the first lists in which a forbidden watch still counts as a failed start. Later it
// counts as an outage, because a restarting API server also forbids requests for a moment.
const watchGrace = 5 * time.Second

// blockers returns the findings that stop a rollout. Source errors no longer count once all lists have arrived,
// except as described at watchGrace.
func (p *policies) blockers() reconcile.Findings {
	sourceErr := errors.Join(loadError(&p.sourceErr), loadError(&p.peersErr))
	switch {
	case apierrors.IsForbidden(sourceErr) && time.Since(p.listedAt) < watchGrace:
		p.listedAt = time.Time{}
	case p.listedAt.IsZero() && sourceErr == nil && p.enforcer.Rules() != nil && !p.peersMissing.Load():
		p.listedAt = time.Now()
	}

	switch {
	case p.listedAt.IsZero():
		const reason = "this agent has not received the NetworkPolicies and their Pods yet"
		return reconcile.Findings{{
			Level: reconcile.Blocker, Code: codes.RolloutBlocked, Subject: "policies",
			Message: strings.Join(append([]string{reason}, text.Causes(sourceErr)...), ": "),
		}}
	case p.gate.unreadTiers.Load():
		return reconcile.Findings{{
			Level: reconcile.Blocker, Code: codes.RolloutBlocked, Subject: "policies",
			Message: strings.Join(append([]string{"no new pod can start"}, text.Causes(sourceErr)...), ": "),
		}}
	case !p.gate.hasPolicies():
		return nil
	case p.unfiltered:
		return status.WithLevel(reconcile.Blocker, append(p.writeFindings(), host.BridgeNetfilterFinding())...)
	}
	return status.WithLevel(reconcile.Blocker, p.writeFindings()...)
}

// writeFindings returns a warning if the kernel refuses the current rules.
func (p *policies) writeFindings() reconcile.Findings {
	for _, t := range p.node.Engine().Targets {
		if t.Name == p.enforcer.Targets()[0].Name() && len(t.Failing) > 0 {
			return text.Lines(codes.PolicyRulesNotWritten, "", outdated+t.Failing[0].Err.Error())
		}
	}
	return nil
}

const outdated = "the rules for NetworkPolicies are not up to date: "
