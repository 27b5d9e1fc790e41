package e2e

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	core "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// testExplain asks both agents about a closed pod of the second node. The first one does not watch that pod.
func (k *knocks) testExplain(t *testing.T) {
	const name = "explained"
	pods := k.core.Pods(closed)
	_, err := pods.Create(t.Context(),
		&core.Pod{ObjectMeta: metav1.ObjectMeta{Name: name}, Spec: podSpec(k.nodes[1].Name())}, metav1.CreateOptions{})
	require.NoError(t, err)
	var addresses []core.PodIP
	await(t, "the closed pod has addresses", func() string {
		p, err := pods.Get(t.Context(), name, metav1.GetOptions{})
		require.NoError(t, err)
		addresses = p.Status.PodIPs
		if len(addresses) == 0 {
			return string(p.Status.Phase)
		}
		return ""
	})
	const reason = ": pod closed/explained is isolated by NetworkPolicy closed/deny-all"
	for i, verdict := range []string{"ingress denied (predicted)", "ingress denied"} {
		for _, to := range []string{closed + "/" + name, addresses[len(addresses)-1].IP} {
			await(t, "the agent explains the denial", func() string { // its view of the API may lag
				out := k.inAgent(t, k.nodes[i], "explain", "-expect=denied", user+"/"+k.server.name, to, "80")
				if !strings.Contains(out, verdict+reason) {
					return out
				}
				return ""
			})
		}
	}
	require.Regexp(t, `\nclosed/explained +\S+ +deny-all +deny-all +enforce\n`, k.inAgent(t, k.nodes[1], "status"))
	require.NoError(t, pods.Delete(t.Context(), name, metav1.DeleteOptions{}))
}
