package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	corev1 "k8s.io/api/core/v1"
)

// These identify the pods of CoreDNS or kube-dns.
const (
	dnsNamespace = "kube-system"
	dnsLabel     = "k8s-app"
	dnsApp       = "kube-dns"
)

func (p *plugin) dnsPods(ctx context.Context) ([]corev1.Pod, error) {
	pods, err := list[corev1.Pod](ctx, &p.api, dnsNamespace, "pods", dnsLabel+"="+dnsApp, "")
	return filter(pods, func(pod corev1.Pod) bool { return !hasEnded(&pod) }), err
}

func servesDNS(pod corev1.Pod) bool {
	return pod.Namespace == dnsNamespace && pod.Labels[dnsLabel] == dnsApp && podReady(&pod)
}

// judgeDNS adds the faults of the DNS pods, and reports whether lookups should work.
func (r *report) judgeDNS(servers []corev1.Pod) (usable bool) {
	anyReady := slices.ContainsFunc(servers, servesDNS)
	usable = anyReady
	for _, pod := range servers {
		if !anyReady {
			r.add(pod.Spec.NodeName, unreadyDNSFinding(&pod))
		}

		if n := findNode(r.Nodes, pod.Spec.NodeName); n != nil && n.isStranded(&pod) {
			r.add(n.Name, n.strandedFinding(&pod))
			usable = usable && !servesDNS(pod)
		}
	}
	return usable
}

// unreadyDNSFinding describes one of the DNS pods when none of them is ready.
func unreadyDNSFinding(pod *corev1.Pod) finding {
	trouble := podTrouble(pod)
	fix := "read the pod's Events and log; it becomes ready only once it reaches the API server"
	if pod.Spec.NodeName == "" {
		trouble = "not scheduled to a node (" + trouble + ")"
		fix = fmt.Sprintf("check that a node is ready and schedulable; kubectl -n %s describe pod %s shows the "+
			"scheduler's reason", pod.Namespace, pod.Name)
	}

	return finding{
		Level: levelNotReady, Code: codeDNSUnavailable, Fix: fix,
		Message: fmt.Sprintf("no DNS pod is ready: pod %s/%s: %s", pod.Namespace, pod.Name, trouble),
	}
}

// awaitDNS returns the DNS pods. It waits for a ready one, because after an installation they start late.
func (t *testbed) awaitDNS(ctx context.Context) ([]corev1.Pod, error) {
	servers, err := t.dnsPods(ctx)
	settled := func() bool { return len(servers) == 0 || slices.ContainsFunc(servers, servesDNS) }
	if settled() || t.report.anyProbeFailed() {
		return servers, err
	}

	t.say("Waiting for a DNS pod to become ready")
	poll(ctx, cmp.Or(t.dnsPatience, 2*t.timeout), func() bool {
		servers, err = t.dnsPods(ctx)
		return settled()
	})
	return servers, err
}

// tryDNS judges the DNS pods, and tries lookups unless a known fault would fail them on sound nodes too.
func (t *testbed) tryDNS(ctx context.Context) error {
	servers, err := t.awaitDNS(ctx)
	if err != nil {
		return err
	}

	usable := t.report.judgeDNS(servers)
	switch {
	case len(servers) == 0:
		t.report.skip("DNS, because no pod in %s has the label %s=%s", dnsNamespace, dnsLabel, dnsApp)
	case !usable:
		t.report.skip("DNS, because the DNS pods are unhealthy")
	case t.report.anyProbeFailed():
		t.report.skip("DNS, because it depends on the probes that failed")
	default:
		t.tryLookups(ctx, filter(servers, servesDNS))
	}
	return nil
}

// tryLookups lets each client look up its own node's Service.
func (t *testbed) tryLookups(ctx context.Context, servers []corev1.Pod) {
	t.say("Trying DNS")
	var probes []*probe
	for _, service := range t.report.Probes {
		if service.Kind == kindService && service.from == service.to {
			one := service.next(kindDNS)
			one.To = ""
			probes = append(probes, one)
		}
	}

	t.try(ctx, probes, servicePatience)
	each(ctx, filter(probes, (*probe).failed), func(one *probe) {
		t.excuseDenial(ctx, one, dnsNamespace+"/"+servers[0].Name, "53/udp")
	})
	t.report.Probes = append(t.report.Probes, probes...)

	// If several nodes fail and none passes, the cause is what they share.
	if len(suspects(probes)) < 2 || slices.ContainsFunc(probes, (*probe).passed) {
		return
	}
	for _, one := range probes {
		one.blameless = true
	}
	for _, pod := range servers {
		t.report.add(pod.Spec.NodeName, finding{
			Level: levelNotReady, Code: codeDNSUnavailable,
			Message: fmt.Sprintf("pod %s/%s at %s is ready, but all lookups fail", pod.Namespace, pod.Name, pod.Status.PodIP),
			Fix:     "read its log, include its node in --nodes, and check the DNS Service and any node-local cache",
		})
	}
}
