package bridge_test

import (
	"encoding/json"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// reportFile returns an unused path under /run.
func reportFile(t *testing.T) string {
	t.Helper()
	dir, err := os.MkdirTemp("/run", "cnikit-test-")
	if err != nil { // inside a user namespace; this directory is writable for all users
		dir, err = os.MkdirTemp("/run/lock", "cnikit-test-")
	}
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, os.RemoveAll(dir)) })
	return filepath.Join(dir, "status.json")
}

func writes(content string) func(*testing.T, string) {
	return func(t *testing.T, file string) { require.NoError(t, os.WriteFile(file, []byte(content), 0o600)) }
}

func (e *executable) status(t *testing.T, config map[string]any) error {
	t.Helper()
	_, err := e.run(t, cni.Invocation{Command: cni.CommandStatus}, config)
	return err
}

func TestStatusOfReport(t *testing.T) {
	const verbatim = "underlay 192.0.2.1 \"eth0\"\nis gone\t<&>\u2026"
	encoded, err := json.Marshal(map[string]any{"ready": false, "reason": verbatim})
	require.NoError(t, err)
	e := newExecutable(t)
	for _, test := range []struct {
		rule  string
		write func(t *testing.T, file string) // nil: the file is missing
		words []string                        // of the message; nil: no error
	}{
		{
			rule:  "missing",
			words: []string{"the node agent has not reported yet", "does not exist", "check that the agent runs"},
		},
		{rule: "ready", write: writes(`{"node":"a","ready":true,"problems":[{"ready":false}],"targets":{}}`)},
		{rule: "ready, whatever the reason", write: writes(`{"ready":true,"reason":"none"}` + "\n")},
		{
			rule: "not ready", write: writes(string(encoded)),
			words: []string{"the node agent is not ready: " + verbatim + " (from "},
		},
		{
			rule: "not ready, no reason", write: writes(`{"ready":false}`),
			words: []string{"is not ready and gives no reason", "see its log"},
		},
		{rule: "directory", write: func(t *testing.T, file string) { require.NoError(t, os.Mkdir(file, 0o700)) },
			words: []string{"cannot be read", "is not a regular file", "check that the agent writes to that path"}},
		{rule: "named pipe", write: func(t *testing.T, file string) { require.NoError(t, unix.Mkfifo(file, 0o600)) },
			words: []string{"is not a regular file"}},
		{rule: "unreadable, also for root",
			write: func(t *testing.T, file string) { require.NoError(t, os.Symlink(file, file)) },
			words: []string{"cannot be read", "too many levels of symbolic links", "check that the agent writes to that path"}},
		{
			rule: "empty", write: writes(""),
			words: []string{`is not a JSON object with "ready" and "reason"`, "unexpected end of JSON input", "check that"},
		},
		{
			rule: "torn", write: writes(`{"ready":true,"node":"a`),
			words: []string{"is not a JSON object", "unexpected end of JSON input"},
		},
		{
			rule: "more than one object", write: writes(`{"ready":true}{`),
			words: []string{"is not a JSON object", "after top-level value"},
		},
		{rule: "no object", write: writes(`[true]`), words: []string{"is not a JSON object"}},
		{rule: "null", write: writes(`null`), words: []string{"is not a JSON object", `it has no "ready"`}},
		{rule: "no ready", write: writes(`{"reason":"x"}`), words: []string{"is not a JSON object", `it has no "ready"`}},
		{
			rule: "ready is not a boolean", write: writes(`{"ready":"true"}`),
			words: []string{"is not a JSON object", "ready of type bool"},
		},
		{rule: "large", write: func(t *testing.T, file string) {
			writes(`{"ready":true}`)(t, file)
			require.NoError(t, os.Truncate(file, 1<<40))
		}, words: []string{"cannot be read", "has more than 16777216 bytes"}},
	} {
		t.Run(test.rule, func(t *testing.T) {
			file := reportFile(t)
			if test.write != nil {
				test.write(t, file)
			}
			err := e.status(t, e.config("readyFile", file))
			if test.words == nil {
				require.NoError(t, err)
				return
			}
			requireCode(t, err, cni.CodeNotAvailable, append(test.words, file)...)
		})
	}
}

func TestStatusOfTunnel(t *testing.T) {
	e := newExecutable(t)
	c := e.config("tunnelDevice", "tunnel0")
	requireCode(t, e.status(t, c), cni.CodeNotAvailable, "tunnel0 does not exist", "check that the agent runs")
	e.addUplink(t, "tunnel0", e.addBridge(t, "other").Attrs().Name, 1450)
	requireCode(t, e.status(t, c), cni.CodeNotAvailable, "tunnel0 is down", "ip link set tunnel0 up")
	require.NoError(t, e.Conn.SetUp(e.link(t, "tunnel0")))
	require.NoError(t, e.status(t, c))
	require.NoError(t, e.Conn.DelLink(e.link(t, "tunnel0")))
	requireCode(t, e.status(t, c), cni.CodeNotAvailable, "tunnel0 does not exist")
}

// The agent's reason is closer to the cause than the state of its device, but the last
// report must not hide a missing device.
func TestStatusOfReportAndTunnel(t *testing.T) {
	e := newExecutable(t)
	file := reportFile(t)
	c := e.config("tunnelDevice", "tunnel0", "readyFile", file)
	writes(`{"ready":false,"reason":"no underlay"}`)(t, file)
	requireCode(t, e.status(t, c), cni.CodeNotAvailable, "no underlay")
	writes(`{"ready":true}`)(t, file)
	requireCode(t, e.status(t, c), cni.CodeNotAvailable, "tunnel0 does not exist")
}

// After a reboot the conflist is there, but not the report.
func TestAddNeedsReady(t *testing.T) {
	t.Parallel()
	e, pod := newExecutable(t), newSpace(t, "c1")
	file := reportFile(t)
	c := e.config("readyFile", file, "addNeedsReady", true, "cniVersion", "1.0.0")
	_, err := e.run(t, invocation(cni.CommandAdd, pod, "eth0"), c)
	requireCode(t, err, cni.CodeTryAgain, "has not reported yet")
	require.Nil(t, pod.link(t, "eth0"))
	_, err = e.run(t, invocation(cni.CommandDel, pod, "eth0"), c)
	require.NoError(t, err)

	writes(`{"ready":true}`)(t, file)
	_, err = e.run(t, invocation(cni.CommandAdd, pod, "eth0"), c)
	require.NoError(t, err)
}

func TestTheAgentMayAskForAnAddWhileItIsNotReady(t *testing.T) {
	t.Parallel()
	e, pod, file := newExecutable(t), newSpace(t, "c1"), reportFile(t)
	c := e.config("readyFile", file, "addNeedsReady", true)
	writes(`{"ready":false,"reason":"a hook hangs","tryAdd":true}`)(t, file)

	_, err := e.run(t, cni.Invocation{Command: cni.CommandStatus}, c)
	requireCode(t, err, cni.CodeNotAvailable, "a hook hangs")

	_, err = e.run(t, invocation(cni.CommandAdd, pod, "eth0"), c)
	require.NoError(t, err)
}

func TestTheFirstPodWaitsForAStartingAgent(t *testing.T) {
	t.Parallel()
	const ready = `{"ready":true,"podCIDRs":["10.1.0.0/24","fd00:1::/64"]}`
	for name, test := range map[string]struct{ first, then, failure string }{
		"no report":         {then: ready},
		"not ready yet":     {first: `{"ready":false}`, then: ready},
		"no Pod CIDRs":      {then: `{"ready":true}`},
		"other Pod CIDRs":   {then: `{"ready":true,"podCIDRs":["10.9.0.0/24"]}`, failure: "confirm the node's Pod CIDRs"},
		"agent uninstalled": {then: `{"ready":true,"confirmSocket":"@gone"}`, failure: "if it was uninstalled"},
		"never ready":       {then: `{"ready":false,"reason":"no underlay"}`, failure: "no underlay"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			e, pod, file := newExecutable(t), newSpace(t, "c1"), reportFile(t)
			if test.first != "" {
				writes(test.first)(t, file)
			}
			writes(test.then)(t, file+".new")
			defer time.AfterFunc(3*time.Second, func() { _ = os.Rename(file+".new", file) }).Stop()

			_, err := e.run(t, invocation(cni.CommandAdd, pod, "eth0"), e.config("readyFile", file, "addNeedsReady", true))
			if test.failure == "" {
				require.NoError(t, err)
			} else {
				requireCode(t, err, cni.CodeTryAgain, test.failure)
			}
		})
	}
}

func TestOnlyTheFirstPodWaitsForTheAgent(t *testing.T) {
	t.Parallel()
	e, file := newExecutable(t), reportFile(t)
	writes(`{"ready":true,"confirmSocket":"@agent"}`)(t, file)
	c := e.config("name", "pods", "bridge", "cni0", "readyFile", file, "addNeedsReady", true)
	add := func(name string) error {
		_, err := e.run(t, invocation(cni.CommandAdd, newSpace(t, name), "eth0"), c)
		return err
	}

	// Docker's container, another network's pod, and the leftover of a killed ADD.
	e.IP("link add docker0 type bridge")
	for name, setting := range map[string]string{
		"veth1": "master docker0 up", "veth2": "alias cnikit:other:c:eth0 up", "veth3": "alias cnikit:pods:c:eth0",
	} {
		e.IP("link add in" + name + " up type veth peer name " + name)
		e.IP("link set " + name + " " + setting)
	}
	requireCode(t, add("c1"), cni.CodeTryAgain, "first pod")
	require.NoError(t, e.status(t, c))

	// flannel's pods have no alias.
	e.IP("link add cni0 type bridge")
	e.IP("link set veth1 master cni0")
	require.NoError(t, add("c2"))

	e.IP("link delete veth1")
	require.NoError(t, add("c3"))
}

// The report of the former Node is still there when an ADD with the new conflist begins.
func TestTheFirstPodFollowsAReportOfItsOwnPodCIDRs(t *testing.T) {
	t.Parallel()
	e, pod, file := newExecutable(t), newSpace(t, "c1"), reportFile(t)
	writes(`{"ready":true,"confirmSocket":"@former","podCIDRs":["10.9.0.0/24"]}`)(t, file)
	writes(`{"ready":true,"podCIDRs":["10.1.0.0/24","fd00:1::/64"]}`)(t, file+".new")
	defer time.AfterFunc(500*time.Millisecond, func() { _ = os.Rename(file+".new", file) }).Stop()

	_, err := e.run(t, invocation(cni.CommandAdd, pod, "eth0"), e.config("readyFile", file, "addNeedsReady", true))
	require.NoError(t, err)
}

// A runtime or Multus may still have the conflist of the former Node when the agent has reported the new one.
func TestAConfigurationWithFormerPodCIDRsIsRefused(t *testing.T) {
	t.Parallel()
	e, file := newExecutable(t), reportFile(t)
	add := func(container string) error {
		config := e.config("readyFile", file, "addNeedsReady", true)
		_, err := e.run(t, invocation(cni.CommandAdd, newSpace(t, container), "eth0"), config)
		return err
	}

	const changed = `"ready":true,"podCIDRs":["10.1.0.0/24","fd00:9::/64"]`
	writes(`{`+changed+`,"podCIDRsFor":"pods"}`)(t, file)
	requireCode(t, add("c1"), cni.CodeTryAgain, "fd00:9::/64")
	require.Empty(t, e.held(t))

	writes(`{"ready":true,"podCIDRs":["10.1.0.0/24","fd00:1::/64"],"podCIDRsFor":"pods"}`)(t, file)
	require.NoError(t, add("c2"))

	writes(`{`+changed+`,"podCIDRsFor":"pods","confirmSocket":"@gone"}`)(t, file)
	requireCode(t, add("c3"), cni.CodeTryAgain, "fd00:9::/64") // beside a pod, and without the agent

	writes(`{`+changed+`,"podCIDRsFor":"another"}`)(t, file)
	require.NoError(t, add("c4"))

	writes(`{`+changed+`}`)(t, file)
	require.NoError(t, add("c5"), "the network may take its IPs from elsewhere")
}

func TestOnlyTheNetworkThatLeftTheBridgeIsRefused(t *testing.T) {
	t.Parallel()
	e, pod, file := newExecutable(t), newSpace(t, "c1"), reportFile(t)
	writes(`{"ready":true,"noBridgeFor":"pods"}`)(t, file)
	before := e.state(t)

	left := e.config("readyFile", file, "addNeedsReady", true)
	_, err := e.run(t, invocation(cni.CommandAdd, pod, "eth0"), left)
	requireCode(t, err, cni.CodeTryAgain, `"pods" uses ptp`)
	require.Equal(t, before, e.state(t))
	require.Empty(t, e.held(t))
	_, err = e.run(t, invocation(cni.CommandDel, pod, "eth0"), left)
	require.NoError(t, err)

	second := e.config("name", "second", "readyFile", file, "addNeedsReady", true)
	_, err = e.run(t, invocation(cni.CommandAdd, pod, "net1"), second)
	require.NoError(t, err)
}

// An agent that starts during the first ADD finds no pod, because the link is still down.
func TestAnADDIsUndoneIfTheNetworkLeavesTheBridgeMeanwhile(t *testing.T) {
	if !testenv.OwnMounts(t) {
		return
	}

	for name, test := range map[string]struct{ report, failure string }{
		"the agent has chosen ptp":   {`{"ready":true,"noBridgeFor":"pods"}`, "uses ptp"},
		"the agent has not reported": {`{"ready":true,"confirmSocket":"@gone"}`, "first pod"},
		"the agent keeps the bridge": {`{"ready":true}`, ""},
	} {
		t.Run(name, func(t *testing.T) {
			n, pod, file := newNode(t), newSpace(t, "c1"), reportFile(t)
			if testenv.HasBridgeNetfilter() {
				require.NoError(t, n.Do(func() error { return unix.Mount("none", "/proc/sys/net/bridge", "tmpfs", 0, "") }))
			}
			writes(`{"ready":true}`)(t, file)
			n.ipam.before = func(cni.Attachment) { writes(test.report)(t, file) }
			before := n.state(t)

			_, err := n.add(pod, "eth0", config("readyFile", file, "addNeedsReady", true))
			if test.failure == "" {
				require.NoError(t, err)
				return
			}
			requireCode(t, err, cni.CodeTryAgain, test.failure)
			require.Equal(t, before, n.state(t))
		})
	}
}

// Only STATUS checks the overlay. A runtime without STATUS never does.
func TestOthersIgnoreReportAndTunnel(t *testing.T) {
	e, pod := newExecutable(t), newSpace(t, "c1")
	file := reportFile(t)
	require.NoError(t, os.Mkdir(file, 0o700))
	c := e.config("tunnelDevice", "tunnel0", "readyFile", file)
	requireCode(t, e.status(t, c), cni.CodeNotAvailable)
	old := e.config("tunnelDevice", "tunnel0", "readyFile", file, "cniVersion", "1.0.0")
	requireCode(t, e.status(t, old), cni.CodeIncompatibleVersion, "STATUS")

	out, err := e.run(t, invocation(cni.CommandAdd, pod, "eth0"), c)
	require.NoError(t, err)
	with := e.config("tunnelDevice", "tunnel0", "readyFile", file, "prevResult", json.RawMessage(out))
	_, err = e.run(t, invocation(cni.CommandCheck, pod, "eth0"), with)
	require.NoError(t, err)
	_, err = e.run(t, invocation(cni.CommandDel, pod, "eth0"), with)
	require.NoError(t, err)
	require.Empty(t, e.held(t))

	_, err = e.run(t, invocation(cni.CommandAdd, pod, "eth0"), c)
	require.NoError(t, err)
	_, err = e.run(t, cni.Invocation{Command: cni.CommandGC}, e.config("tunnelDevice", "tunnel0", "readyFile", file,
		"cni.dev/valid-attachments", []cni.Attachment{}))
	require.NoError(t, err)
	require.Empty(t, e.held(t))
	require.Nil(t, pod.link(t, "eth0"))
}
