package policy

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// A source omits the pods that no local rule selects, so their absence is not the reason for a denial.
func TestADenialOfAnUnwatchedPodNamesItsMismatch(t *testing.T) {
	c := guardedDB(Rule{Peers: []Peer{{Pods: app("web")}}})
	foreign, mislabeled := c.Pods[1], c.Pods[1]
	foreign.Namespace, mislabeled.Labels = "other", Labels{}
	c.Pods = c.Pods[:1]
	e := enforcerOf(t, c)
	for kind, peer := range map[string]Pod{"namespace": foreign, "pod-labels": mislabeled} {
		q := Question{From: End{Namespace: peer.Namespace, Name: peer.Name}, To: podEnd("pod0"), Port: "80"}
		explanation, err := e.Explain(q, peer)
		require.NoError(t, err)
		ingress := explanation.Connections[0].Ingress
		require.Equal(t, Denied, ingress.Verdict)
		require.Len(t, ingress.Mismatches, 1)
		require.Equal(t, kind, ingress.Mismatches[0].Kind)
	}
}
