package agent_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// policyAPI adds fixed lists of Pods, Namespaces and NetworkPolicies to an API server.
type policyAPI struct {
	*apiServer
	front     *httptest.Server
	items     map[string][]string // in JSON, by resource
	forbidden atomic.Bool

	clusterForbidden, watchForbidden atomic.Bool
}

func newPolicyAPI(t *testing.T, h *host, items map[string][]string) *policyAPI {
	api := &policyAPI{apiServer: newAPIServer(t, h, nodeA()), items: items}
	front := httptest.NewUnstartedServer(api)
	require.NoError(t, front.Listener.Close())
	require.NoError(t, h.ns.Do(func() (err error) {
		front.Listener, err = net.Listen("tcp", "127.0.0.1:0")
		return err
	}))
	api.front, api.address = front, front.Listener.Addr().String()
	front.Start()
	t.Cleanup(front.Close)
	return api
}

func (s *policyAPI) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	dir, resource := path.Split(r.URL.Path)
	kind := map[string]string{
		"pods": "Pod", "namespaces": "Namespace", "networkpolicies": "NetworkPolicy",
		"customresourcedefinitions": "CustomResourceDefinition", "clusternetworkpolicies": "ClusterNetworkPolicy",
	}[resource]
	w.Header().Set("Content-Type", "application/json")
	switch query := r.URL.Query(); {
	case kind == "":
		s.server.Config.Handler.ServeHTTP(w, r)
	case s.forbidden.Load(), s.clusterForbidden.Load() && kind == "ClusterNetworkPolicy":
		refuse(w, http.StatusForbidden, "Forbidden")
	case query.Has("sendInitialEvents"):
		refuse(w, http.StatusBadRequest, "BadRequest")
	case query.Has("watch") && s.watchForbidden.Load():
		time.Sleep(time.Second) // so that the lists are complete first
		refuse(w, http.StatusForbidden, "Forbidden")
	case query.Has("watch"):
		_ = http.NewResponseController(w).Flush()
		<-r.Context().Done()
	default:
		from, _ := strconv.Atoi(query.Get("continue"))
		limit, _ := strconv.Atoi(query.Get("limit"))
		items, next := s.items[resource][from:], ""
		if limit > 0 && len(items) > limit {
			items, next = items[:limit], strconv.Itoa(from+limit)
		}
		_, version, _ := strings.Cut(strings.Trim(dir, "/"), "/")
		fmt.Fprintf(w, `{"apiVersion":%q,"kind":"%sList","metadata":{"resourceVersion":"1","continue":%q},"items":[%s]}`,
			version, kind, next, strings.Join(items, ","))
	}
}

func policiesHold(r report) bool { return r.Ready && r.Targets["policy rules"].Converged }

// The API server never has the addresses of the pods, so all rules come from notices and their records.
func TestPoliciesHoldFromTheFirstPacketAndThroughRestarts(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	api, image := newPolicyAPI(t, h, closedShop()), imageDir(t)
	start := func(flags ...string) {
		h.startOn(t, api.apiServer, append(flags, "-bin-dir", h.path("bin"), "-executables", image, "-serve=notices")...)
	}
	start("-network-policy")
	h.status(t, policiesHold)
	other, web, db := h.addAsKubelet(t, "other"), h.addAsKubelet(t, "web"), h.addAsKubelet(t, "db")
	other.requireCutOff(t, db.ips[0], "directly after the ADD")
	web.reach(t, db.ips[1])
	if !cnitest.Everything(t) {
		return
	}

	flow, err := cnitest.OpenTCP(t.Context(), web.ns, db.ns, db.ips[0], step)
	require.NoError(t, err)
	defer flow.Close()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	go flow.Run(ctx)
	const list = "nft --handle --stateless list table inet cnikit_policy_cnikit"
	before := h.do(t, list)
	unchanged := func(when string) {
		other.requireCutOff(t, db.ips[1], when)
		back := flow.Report().Back
		require.Eventually(t, func() bool { return flow.Report().Back > back }, patience, step, when)
		require.Equal(t, before, h.do(t, list), when)
	}
	h.kill(t)
	unchanged("without an agent")

	api.forbidden.Store(true)
	start("-network-policy")
	warns := func(r report) bool { return strings.Contains(fmt.Sprint(r.Warnings), "add the verbs list and watch") }
	require.True(t, h.status(t, warns).Ready)
	require.ErrorContains(t, h.newPod(t, "late").add(t), "add the verbs list and watch")
	unchanged("without the rights")
	api.forbidden.Store(false)
	h.status(t, func(r report) bool { return policiesHold(r) && !warns(r) })
	unchanged("after the takeover")
	h.awaitSocket(t)
	require.Contains(t, h.cli(t, exitFindings, "plan", "-bridge=other"), "~ cnikit_policy_cnikit with")
	h.end(t)

	h.startOn(t, api.apiServer, "-network-policy") // the records also count without notices
	fileShows(t, h.conflist(), `"gate"`, 1)
	h.status(t, policiesHold)
	unchanged("with the gate")
	h.end(t)

	api.forbidden.Store(true) // a manifest without flag and rights
	start()
	h.shows(t, "nft list tables", "policy", 0)
}

// The test prints the memory of the agent. The cluster has 5,000 pods on 250 nodes and 1,000 policies.
func TestPoliciesOfALargeClusterAndUninstall(t *testing.T) {
	long(t)
	const pods = 5000
	items := map[string][]string{}
	for i := range pods {
		meta := fmt.Sprintf(`"metadata":{"namespace":"n%d","name":"p%d","uid":"%036[2]d","labels":{"app":"a%d"},"annotations":{"bulk":"%04000d"}}`,
			i/100, i, i/5, 0)
		items["pods"] = append(items["pods"],
			fmt.Sprintf(`{%s,"spec":{"nodeName":"%x"},"status":{"podIPs":[{"ip":"10.128.%d.%d"},{"ip":"fd01::%x"}]}}`,
				meta, i%250, i/256, i%256, i))
		if i%5 == 0 {
			items["networkpolicies"] = append(items["networkpolicies"],
				fmt.Sprintf(`{%s,"spec":{"podSelector":{"matchLabels":{"app":"a%d"}},
				"ingress":[{"from":[{"namespaceSelector":{}}],"ports":[{"port":80}]}],"egress":[{"to":[{"podSelector":{}}]}]}}`,
					meta, i/5))
		}
	}
	h := newHost(t)
	api := newPolicyAPI(t, h, items)
	for _, on := range []bool{false, true} {
		h.startOn(t, api.apiServer, fmt.Sprint("-network-policy=", on))
		h.status(t, func(r report) bool { return r.Ready && policiesHold(r) == on })
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", h.agent.Process.Pid))
		require.NoError(t, err)
		h.end(t)
		cpu := h.agent.ProcessState.UserTime() + h.agent.ProcessState.SystemTime()
		t.Logf("%d pods, policies %v: %s, CPU %v",
			pods, on, regexp.MustCompile(`(VmHWM|RssAnon).*`).FindAll(status, -1), cpu.Round(time.Millisecond))
	}
	require.Contains(t, h.do(t, "nft list table inet cnikit_policy_cnikit"), fmt.Sprintf("fd01::%x", pods-1))
	h.uninstall(t, exitOK)
	require.Empty(t, h.do(t, "nft list tables"))
}

func TestAMissingFirstListIsAMetric(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	api := newPolicyAPI(t, h, nil)
	api.forbidden.Store(true)
	h.startOn(t, api.apiServer, "-network-policy")
	h.serves(t, "/metrics", "cnikit_policy_listed 0")
	api.forbidden.Store(false)
	h.serves(t, "/metrics", "cnikit_policy_listed 1")
}

func TestPoliciesNeedKubernetes(t *testing.T) {
	h := newHost(t)
	require.Error(t, h.command(t, "run", "-node", "a", "-network-policy").Run())
	require.Contains(t, h.log(), "-network-policy: policies come from the Kubernetes API")
}
