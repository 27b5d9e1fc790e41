package agent_test

import (
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"path"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
)

// laterPolicyAPI sends a policy with a selector when created is closed. It refuses the Pods of other nodes until
// allowed is set.
type laterPolicyAPI struct {
	*policyAPI
	created chan struct{}
	allowed atomic.Bool
}

func (s *laterPolicyAPI) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	resource, query := path.Base(r.URL.Path), r.URL.Query()
	w.Header().Set("Content-Type", "application/json")
	switch {
	case resource == "pods" && !strings.Contains(query.Get("fieldSelector"), "spec.nodeName=a") && !s.allowed.Load():
		refuse(w, http.StatusForbidden, "Forbidden")
	case resource == "networkpolicies" && query.Has("watch") && !query.Has("sendInitialEvents"):
		_ = http.NewResponseController(w).Flush()
		select {
		case <-s.created:
		case <-r.Context().Done():
		}
		fmt.Fprintln(w, `{"type":"ADDED","object":{"apiVersion":"networking.k8s.io/v1","kind":"NetworkPolicy",
			"metadata":{"namespace":"shop","name":"db","resourceVersion":"2"},"spec":{"ingress":[{"from":[{"podSelector":{}}]}]}}}`)
		fallthrough
	default:
		s.policyAPI.ServeHTTP(w, r)
	}
}

func TestALaterListOfPodsIsReportedAndDoesNotDelayNewPods(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	api := &laterPolicyAPI{created: make(chan struct{}), policyAPI: newPolicyAPI(t, h, map[string][]string{"pods": {
		`{"metadata":{"namespace":"shop","name":"db"},"spec":{"nodeName":"a"}}`,
		`{"metadata":{"namespace":"shop","name":"web"},"spec":{"nodeName":"b"},"status":{"podIPs":[{"ip":"10.244.2.77"}]}}`,
	}})}
	front := httptest.NewUnstartedServer(api)
	require.NoError(t, front.Listener.Close())
	require.NoError(t, h.ns.Do(func() (err error) {
		front.Listener, err = net.Listen("tcp", "127.0.0.1:0")
		return err
	}))
	api.address = front.Listener.Addr().String()
	front.Start()
	t.Cleanup(front.Close)

	h.startOn(t, api.apiServer, h.pluginFlags(t, "-network-policy", "-serve=notices")...)
	h.status(t, policiesHold)
	h.serves(t, "/metrics", "cnikit_policy_listed 1")

	close(api.created)
	warns := func(r report) bool { return strings.Contains(fmt.Sprint(r.Warnings), "pods of other nodes: list pods") }
	h.status(t, warns)
	h.serves(t, "/metrics", "cnikit_policy_listed 0")
	db := h.addAsKubelet(t, "db")
	const list = "nft list table inet cnikit_policy_cnikit"
	require.Contains(t, h.do(t, list), db.ips[0].String())

	api.allowed.Store(true)
	h.status(t, func(r report) bool { return !warns(r) })
	h.serves(t, "/metrics", "cnikit_policy_listed 1")
	require.Eventually(t, func() bool { return strings.Contains(h.do(t, list), "10.244.2.77") }, patience, step)
}

func TestPublishingNeedsPolicies(t *testing.T) {
	h := newHost(t)
	require.Error(t, h.command(t, "run", "-node", "a", "-network-policy-publish").Run())
	require.Contains(t, h.log(), "give -network-policy as well")
}
