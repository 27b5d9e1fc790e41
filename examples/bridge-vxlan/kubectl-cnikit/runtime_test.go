package main

import (
	"testing"

	"github.com/stretchr/testify/assert"
	corev1 "k8s.io/api/core/v1"
)

// The kubelet's messages.
const (
	noNetwork = "container runtime network not ready: NetworkReady=false reason:NetworkPluginNotReady message:" +
		"Network plugin returns error: "
	noConflist = noNetwork + "cni plugin not initialized"
	noLoopback = `plugin type="loopback" failed (add): failed to find plugin "loopback" in path `
)

func unreadyCluster(runtime, message string) *cluster {
	c := newCluster(1)
	c.nodes[0].Status.NodeInfo.ContainerRuntimeVersion = runtime
	c.nodes[0].Status.Conditions[0].Status = corev1.ConditionFalse
	c.nodes[0].Status.Conditions[0].Message = message
	return c
}

func TestTheFixForAnUnreadyNodeFollowsTheCause(t *testing.T) {
	for _, c := range []struct{ runtime, message, fix string }{
		{"containerd://1.7.24", noConflist, "restart containerd .*directories.conflists"},
		{"cri-o://1.34.0", noNetwork + "no CNI configuration file in /etc/cni/net.d/", "restart cri-o "},
		{"containerd://2.1.0", noNetwork + noLoopback + "[/usr/lib/cni]", "distribution: debian"},
		{"containerd://2.1.0", noNetwork + "the node agent is not ready", "#a-node-is-not-ready"},
		{"containerd://2.1.0", "container runtime is down", "kubelet's log"},
	} {
		code, text, _ := unreadyCluster(c.runtime, c.message).run(t.Context(), t, "status")
		assert.Equal(t, exitFault, code)
		assert.Regexp(t, "fix: .*"+c.fix, text)
	}
}

func TestTheRuntimeIsNotBlamedWithoutAReadyAgent(t *testing.T) {
	for _, message := range []string{noConflist, noNetwork + noLoopback + "[/usr/lib/cni]"} {
		c := unreadyCluster("containerd://2.1.0", message)
		crashLoop(&c.agents[0], "")
		_, text, _ := c.run(t.Context(), t, "status")
		assert.Regexp(t, "fix: .*#a-node-is-not-ready", text)
	}
}

func TestAStuckPodNamesTheRuntimesPluginDirectory(t *testing.T) {
	for path, fix := range map[string]string{
		"[/usr/lib/cni]":               "distribution: debian",
		"[/home/bin /usr/libexec/cni]": "directories.plugins: /home/bin",
		"[/usr/lib/cni /opt/cni/bin/]": "#a-pod-does-not-start", // the plugin is really missing
	} {
		c := newCluster(1)
		c.agents[0].Spec.Volumes = make([]corev1.Volume, 2)
		c.agents[0].Spec.Volumes[1].HostPath = &corev1.HostPathVolumeSource{Path: "/opt/cni/bin"}
		c.waiting = []corev1.Pod{{Spec: corev1.PodSpec{NodeName: "node1"}}}
		c.events = []corev1.Event{{Message: noLoopback + path}}

		_, text, _ := c.run(t.Context(), t, "status")
		assert.Regexp(t, "fix: .*"+fix, text)
	}
}
