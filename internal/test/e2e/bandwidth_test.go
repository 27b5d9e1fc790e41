package e2e

import (
	"io"
	"net"
	"net/netip"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	core "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// testBandwidth runs the agents with the flag of the chart's value bandwidth, and an annotated pod on each runtime.
func (s *suite) testBandwidth(t *testing.T) {
	testenv.Soak(t, "outages")
	objects := s.agent(t)
	for _, o := range objects {
		for _, kind := range []string{"initContainers", "containers"} {
			path := []string{"spec", "template", "spec", kind}
			if containers, found, _ := unstructured.NestedSlice(o.Object, path...); found {
				args, _ := containers[0].(map[string]any)["args"].([]any)
				containers[0].(map[string]any)["args"] = append(args, "-bandwidth")
				require.NoError(t, unstructured.SetNestedSlice(o.Object, containers, path...))
			}
		}
	}
	s.apply(t, objects...)
	s.settled(t)
	plain := s.runPods(t, "unlimited", s.nodes[2])[0]
	for _, n := range s.nodes[:2] {
		name := "limited-" + n.Name()
		_, err := s.core.Pods(user).Create(t.Context(), &core.Pod{Spec: podSpec(n.Name()), ObjectMeta: metav1.ObjectMeta{
			Name:        name,
			Annotations: map[string]string{"kubernetes.io/ingress-bandwidth": "4M", "kubernetes.io/egress-bandwidth": "2M"},
		}}, metav1.CreateOptions{})
		require.NoError(t, err)
		limited := s.awaitPod(t, name)
		in, out := transfer(t, plain, limited), transfer(t, limited, plain)
		t.Logf("%s: 300 kB at 4 Mbit/s: %v; at 2 Mbit/s: %v", name, in, out)
		require.Greater(t, in, 450*time.Millisecond) // the least that the buckets allow after their bursts
		require.Greater(t, out, 900*time.Millisecond)
		device := func() string { return regexp.MustCompile(`link \S+ ifb`).FindString(look(t, n).network.String()) }
		require.NotEmpty(t, device())
		s.deletePods(t, name)
		await(t, "the device of "+name+" is gone", device)
	}
	s.installed(t)
}

// transfer returns the time that 300 kB need over TCP.
func transfer(t *testing.T, from, to *pod) time.Duration {
	t.Helper()
	const size = 300_000
	var listener net.Listener
	var sender net.Conn
	require.NoError(t, to.ns.Do(func() (err error) {
		listener, err = net.Listen("tcp4", netip.AddrPortFrom(to.ips[0], 0).String())
		return err
	}))
	defer listener.Close()
	require.NoError(t, from.ns.Do(func() (err error) {
		sender, err = net.DialTimeout("tcp4", listener.Addr().String(), patience)
		return err
	}))
	defer sender.Close()
	receiver, err := listener.Accept()
	require.NoError(t, err)
	defer receiver.Close()
	require.NoError(t, receiver.SetDeadline(time.Now().Add(patience)))
	began := time.Now()
	go func() { _, _ = sender.Write(make([]byte, size)) }()
	_, err = io.CopyN(io.Discard, receiver, size)
	require.NoError(t, err)
	return time.Since(began)
}
