package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	corev1 "k8s.io/api/core/v1"
)

func TestDNSNeedsOneReadyPod(t *testing.T) {
	for _, command := range []string{"status", "test"} {
		c := newCluster(2)
		c.dns[0].Status.Conditions = nil
		assert.Equal(t, map[string][]string{codeDNSUnavailable: {"node1"}}, c.report(t, exitFault, command).nodesByCode())

		c = newCluster(2)
		c.dns[0].Status.Conditions = nil
		c.dns = append(c.dns, dnsPod("node2", "10.244.0.2"))
		assert.Empty(t, c.report(t, exitOK, command).Findings)
	}
}

func TestUnscheduledDNSPodBlamesNoNode(t *testing.T) {
	c := newCluster(2)
	c.dns[0].Spec.NodeName, c.dns[0].Status = "", corev1.PodStatus{Phase: corev1.PodPending}
	code, stdout, _ := c.run(t.Context(), t, "status")
	assert.Equal(t, exitFault, code)
	assert.Regexp(t, `(?s)dns-unavailable on the cluster.*\n  no DNS pod.*Pending.*Faulty: see above`, stdout)
	assert.Contains(t, stdout, "describe pod "+c.dns[0].Name)
	assert.NotContains(t, stdout, "API server", "a pod that has not started cannot have failed to reach it")
}

func TestDNSMayStartLate(t *testing.T) {
	c, lists := newCluster(2), 0
	c.dnsPatience = time.Hour
	c.dns[0].Status.Conditions = nil
	c.listsDNS = func() {
		lists++
		if lists == 3 {
			setRunning(&c.dns[0])
		}
	}
	assert.Empty(t, c.report(t, exitOK, "test").Untested)
}

func TestSilentDNSPodIsBlamedInsteadOfItsClients(t *testing.T) {
	c := newCluster(3)
	c.network = cut("", echoResult{Error: "i/o timeout"}) // lookups go to no node
	a := c.report(t, exitFault, "test", "--nodes=node2,node3")
	assert.Empty(t, a.Suspects)
	assert.Equal(t, map[string][]string{codeDNSUnavailable: {"node1"}}, a.nodesByCode())
}

// Lookups may pass by luck, thanks to the other replica.
func TestStrandedDNSPodIsAFault(t *testing.T) {
	for _, command := range []string{"status", "test"} {
		c := newCluster(30)
		c.dns = append(c.dns, dnsPod("node2", "10.88.0.2"))
		code, stdout, _ := c.run(t.Context(), t, command, "--max-nodes=2")
		assert.Equal(t, exitFault, code)
		assert.Regexp(t, `(?s)stranded-pods on node2.*kube-system/coredns-node2.*10.88.0.2.*Faulty: see node2.\n`, stdout)
	}
}

func TestOtherStrandedPodsAreAWarning(t *testing.T) {
	c := newCluster(2)
	c.running = []corev1.Pod{dnsPod("node2", "10.88.0.2")}
	c.running[0].Labels = nil
	want := map[string][]string{codeStrandedPods: {"node2"}}
	assert.Equal(t, want, c.report(t, exitFault, "status").nodesByCode())
	assert.Equal(t, want, c.report(t, exitOK, "test").nodesByCode())
}

func TestForeignIPsThatAreNotStranded(t *testing.T) {
	for name, prepare := range map[string]func(*cluster){
		"host network": func(c *cluster) { c.dns[0].Spec.HostNetwork = true },
		"evicted":      func(c *cluster) { c.dns[0].Status.Phase = corev1.PodFailed },
		"Multus": func(c *cluster) {
			c.dns[0].Annotations = map[string]string{"v1.multus-cni.io/default-network": "a"}
		},
		"no Pod CIDRs": func(c *cluster) { c.agent = answers("status", prints("{}", 0)) },
		"other family fits": func(c *cluster) {
			c.dns[0].Status.PodIPs = append(c.dns[0].Status.PodIPs, corev1.PodIP{IP: "fd00:244::9"})
		},
	} {
		c := newCluster(2)
		c.dns[0] = dnsPod("node1", "192.0.2.11")
		prepare(c)
		assert.Empty(t, c.report(t, exitOK, "status").Findings, name)
	}
}
