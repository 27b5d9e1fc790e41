package policies

import (
	"bytes"
	"errors"
	"slices"
	"strings"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"

	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// These are the codes of findings. Package policy has further ones.
const (
	codeSourceError  = "policy-source-error"
	codeNotWritten   = "policy-rules-not-written"
	codeIPVS         = "kube-proxy-ipvs"
	codeNoNotices    = "plugin-without-notices"
	codeGateError    = "policy-gate-error"
	codeAntiSpoofing = "anti-spoofing-failed"
	codeSpoofing     = "spoofed-packets"
	codeNotPublished = "pod-ip-not-published"
)

// withCode turns each of the joined errors into a finding. It returns nil for nil.
func withCode(code string, err error) error {
	var found []error
	for _, cause := range text.Causes(err) {
		found = append(found, reconcile.Finding{Code: code, Message: cause})
	}
	return errors.Join(found...)
}

func (p *policies) findings() reconcile.Findings {
	p.unfiltered = !host.HasBridgeNetfilter() && conflist.KeysOf(p.node.Conflist())[0].Bridge != ""
	faults, _ := splitProblems(p.enforcer.Problems())
	return slices.Concat(p.enforcementGaps(), p.pluginFindings(), faults)
}

// minorFindings includes spoofing, because any tenant can cause it: it must not fail the check of a node.
func (p *policies) minorFindings() reconcile.Findings {
	_, missingModules := splitProblems(p.enforcer.Problems())
	return slices.Concat(missingModules, p.gate.spoofingFindings())
}

// splitProblems sets apart the missing kernel modules for counters and log. Policies hold without them.
func splitProblems(problems []error) (faults, missingModules reconcile.Findings) {
	for _, err := range problems {
		f := reconcile.Finding{Message: err.Error()}
		errors.As(err, &f)
		if errors.Is(err, errors.ErrUnsupported) {
			missingModules = append(missingModules, f)
		} else {
			faults = append(faults, f)
		}
	}
	return faults, missingModules
}

// enforcementGaps returns the reasons why a packet may get another verdict than the desired rules give it.
func (p *policies) enforcementGaps() (found reconcile.Findings) {
	for _, cause := range text.Causes(noted(&p.sourceErr), noted(&p.peersErr)) {
		found = append(found, reconcile.Finding{Code: codeSourceError, Message: outdated + cause})
	}
	if err := p.writeFailure(); err != nil {
		found = append(found, reconcile.Finding{Code: codeNotWritten, Message: outdated + err.Error()})
	}
	if link, err := host.Link("kube-ipvs0"); err == nil {
		found = append(found, reconcile.Finding{
			Code: codeIPVS, Subject: link.Name,
			Message: "connections through Services bypass the NetworkPolicies of this node, because kube-proxy uses IPVS",
			Fix:     "use its mode nftables or iptables",
		})
	}
	return found
}

func (p *policies) pluginFindings() reconcile.Findings {
	list := p.node.Conflist()
	if list == nil || !p.gate.hasPolicies() || bytes.Contains(list, []byte(`"`+conflist.NoticesType+`"`)) {
		return nil
	}
	return reconcile.Findings{{
		Code:    codeNoNotices,
		Message: "new pods are not isolated until the kubelet reports their addresses",
		Fix:     `add {"type": "` + conflist.NoticesType + `"} behind the first plugin of the conflist's template`,
	}}
}

// watchGrace is the time after the first lists in which a forbidden watch still counts as a failed start. Later it
// counts as an outage, because a restarting API server also forbids requests for a moment.
const watchGrace = 5 * time.Second

// blockers ignores the errors of the source once it has worked.
func (p *policies) blockers() []string {
	sourceErr := errors.Join(noted(&p.sourceErr), noted(&p.peersErr))
	switch {
	case apierrors.IsForbidden(sourceErr) && time.Since(p.listedAt) < watchGrace:
		p.listedAt = time.Time{}
	case p.listedAt.IsZero() && sourceErr == nil && p.enforcer.Rules() != nil && !p.peersMissing.Load():
		p.listedAt = time.Now()
	}
	switch {
	case p.listedAt.IsZero():
		const reason = "this agent has not received the NetworkPolicies and their Pods yet"
		return []string{strings.Join(append([]string{reason}, text.Causes(sourceErr)...), ": ")}
	case !p.gate.hasPolicies():
		return nil
	case p.unfiltered:
		return []string{host.BridgeNetfilterFinding().Error()}
	}
	if err := p.writeFailure(); err != nil {
		return []string{outdated + err.Error()}
	}
	return nil
}

func (p *policies) writeFailure() error {
	for _, t := range p.node.Engine().Targets {
		if t.Name == p.enforcer.Targets()[0].Name() && len(t.Failing) > 0 {
			return t.Failing[0].Err
		}
	}
	return nil
}

const outdated = "the rules for NetworkPolicies are not up to date: "
