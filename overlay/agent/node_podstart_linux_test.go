package agent_test

import (
	"encoding/json"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
)

// newTracedHost returns a host with ten isolated pods, and the file in which strace logs its agent. addPod starts one
// more pod.
func newTracedHost(t *testing.T, options ...string) (h *host, trace string, addPod func()) {
	h = newHost(t)
	api := newAPIServer(t, h, nodeA())
	api.putJSON("NetworkPolicy", `{"metadata":{"namespace":"shop","name":"deny"},"spec":{"podSelector":{}}}`)
	flags := h.pluginFlags(t, "-source=kube", "-kubeconfig", api.endpoint.Kubeconfig(), "-network-policy")

	// With -D the agent is the child of the test, and strace ends with it.
	trace = filepath.Join(t.TempDir(), "trace")
	traced := []string{"-D", "-f", "-qq", "-o", trace, agentProgram(t), "run"}
	h.launch(t, h.node.Logged(t, cnitest.Tool(t, "strace"), slices.Concat(options, traced, h.flags, flags)...))
	h.awaitStatus(t, policiesHold)
	h.awaitConflistWith(t, `"gate"`)

	added := 0
	addPod = func() {
		added++
		name := fmt.Sprint("p", added)
		api.putJSON("Pod", localPod(name))
		ips := h.addAsKubelet(t, name).ips
		api.putJSON("Pod", shopPod(name, `"nodeName":"a"`, fmt.Sprintf(`"podIPs":[{"ip":%q},{"ip":%q}]`, ips[0], ips[1])))
	}

	for range 10 {
		addPod()
	}
	time.Sleep(aftermath)
	return h, trace, addPod
}

// aftermath is the time in which a new pod causes events: the kernel reports its link-local addresses up to two
// seconds after the ADD. No condition tells that the agent will stay idle.
const aftermath = 3 * time.Second

func TestAPodStartReadsNothingAboutOtherPods(t *testing.T) {
	long(t)
	h, trace, addPod := newTracedHost(t, "-s", "65536", "-e", "trace=read,%file")
	files, err := filepath.Glob(conflist.RecordsDir(h.path("leases"), "cnikit") + "/*.json")
	require.NoError(t, err)
	require.NotEmpty(t, files)
	var other server.Attachment
	require.NoError(t, json.Unmarshal([]byte(readText(t, files[0])), &other))

	// The link is named in the pod's record, and in the sets of two nftables tables.
	mentions := func() int {
		calls := readText(t, trace)
		return strings.Count(calls, filepath.Base(files[0])) + strings.Count(calls, other.Link)
	}
	require.NotZero(t, mentions(), "the pod's own start")

	var counts []int
	for len(counts) < 10 && !slices.Contains(counts, 0) { // a resync may fall into an attempt
		before := mentions()
		addPod()
		time.Sleep(aftermath)
		counts = append(counts, mentions()-before)
	}
	require.Contains(t, counts, 0)
}

func TestAPodStartCostsFewLinkDumps(t *testing.T) {
	long(t)
	_, trace, addPod := newTracedHost(t, "-e", "trace=sendto,sendmsg")
	linkDump := regexp.MustCompile(`nlmsg_type=(RTM_GETLINK|0x12 ).{0,60}(DUMP|0x300)`)
	dumps := func() int { return len(linkDump.FindAllString(readText(t, trace), -1)) }
	before := dumps()
	require.NotZero(t, before, "an agent that starts dumps the links")

	addPod()
	time.Sleep(aftermath)
	count := dumps() - before
	t.Log("link dumps:", count)
	require.LessOrEqual(t, count, 8)
}
