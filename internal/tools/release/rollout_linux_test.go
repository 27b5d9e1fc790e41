package main

import (
	"fmt"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

const (
	pulling = `"state": {"waiting": {"reason": "PodInitializing"}}`
	running = `"state": {"running": {}}`
)

// setProgress sets the DaemonSet of the stand-in, in a cluster of 20 nodes.
func setProgress(t *testing.T, strategy string, updated, available int) {
	t.Setenv("DAEMONSET", fmt.Sprintf(`{"spec": {"updateStrategy": {"type": %q}}, "status": {"desiredNumberScheduled": 20,
		"currentNumberScheduled": 20, "updatedNumberScheduled": %d, "numberAvailable": %d}}`, strategy, updated, available))
}

// setPod gives the stand-in a ready pod, and one whose container has a state.
func setPod(t *testing.T, state string) {
	t.Setenv("PODS", `{"items": [{"status": {"conditions": [{"type": "Ready", "status": "True"}]}},
		{"metadata": {"name": "p"}, "spec": {"nodeName": "n"}, "status": {
		"initContainerStatuses": [{"name": "install", "ready": true}],
		"containerStatuses": [{"name": "agent", `+state+`}]}}]}`)
}

// stalledJob returns a job whose rollout stands at the first node.
func stalledJob(t *testing.T) *job {
	tools := clone{t, withStandIns(t)}
	tools.write("bin/kubectl-cnikit", "#!/bin/sh\nexec kubectl cnikit \"$@\"\n")
	setProgress(t, "RollingUpdate", 1, 19)
	setPod(t, running)
	return &job{root: tools.root, stdout: io.Discard, namespace: "net"}
}

func TestStalledRolloutNamesItsCause(t *testing.T) {
	for name, test := range map[string]struct{ state, variable, value, want string }{
		"unready": {
			variable: "STATUS", value: `{"blockers": ["no API"]}`,
			want: `(?s)for 2m0s:\npod p on node "n":\n  no API\n.* -n net rollback cnikit 6 --server-side=false\n`,
		},
		"no status": {want: "the log"},
		"crash loop": {
			state: `"state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": {"terminated": {"message": "bad flag"}}`,
			want:  "CrashLoopBackOff\n  bad flag",
		},
		"just crashed":  {state: `"state": {"terminated": {"reason": "OOMKilled"}}`, want: "OOMKilled"},
		"no image":      {state: `"state": {"waiting": {"reason": "ErrImagePull", "message": "denied"}}`, want: "denied"},
		"endless pull":  {state: pulling, want: "(?s)for 15m0s.*the events"},
		"no pods":       {variable: "PODS", value: "{}", want: "the events"},
		"lost node":     {variable: "PODS", value: `{"items": [{"metadata": {"deletionTimestamp": "t"}}]}`, want: "node is up"},
		"old status":    {variable: "DAEMONSET", value: `{"metadata": {"generation": 2}}`, want: "no progress"},
		"API is down":   {variable: "FAIL", value: "kubectl *", want: "refused by the stand-in"},
		"first install": {variable: "RELEASE", value: `{"version": 1}`, want: "the log$"},
		"removal": {
			variable: "RELEASE", value: `{"version": 7, "config": {"uninstall": true}}`,
			want: "(?s)of cnikit-uninstall .*the log$",
		},
	} {
		t.Run(name, func(t *testing.T) {
			j := stalledJob(t)
			if test.state != "" {
				setPod(t, test.state)
			}
			if test.variable != "" {
				t.Setenv(test.variable, test.value)
			}
			synctest.Test(t, func(t *testing.T) {
				err := j.awaitRelease(t.Context(), cluster{}, "helm")
				require.Error(t, err)
				require.Regexp(t, test.want, err.Error())
			})
		})
	}
}

func TestSlowRolloutSucceeds(t *testing.T) {
	j := stalledJob(t)
	synctest.Test(t, func(t *testing.T) {
		done := make(chan error, 1)
		go func() { done <- j.awaitRelease(t.Context(), cluster{}, "helm") }()
		for updated := 18; updated <= 20; updated++ {
			setProgress(t, "RollingUpdate", updated, 19)
			setPod(t, pulling)
			time.Sleep(pullLimit / 3)
			setPod(t, running)
			time.Sleep(stallLimit / 2)
		}
		require.Empty(t, done)
		setProgress(t, "RollingUpdate", 20, 20)
		require.NoError(t, <-done)
	})
}

func TestRolloutEndsWithATest(t *testing.T) {
	j := stalledJob(t)
	setProgress(t, "RollingUpdate", 20, 20)
	await := func() error { return j.awaitRelease(t.Context(), cluster{context: "c"}, "helm") }

	var out strings.Builder
	j.stdout = &out

	t.Setenv("FAIL", "* wait *") // a node is down, and the cluster has no DNS
	require.NoError(t, await())
	require.Regexp(t, `wait nodes .*\n.* wait pods .*\nkubectl cnikit test .*\n$`, read(t, j.root, "calls"))
	require.NotContains(t, out.String(), "could not run")

	t.Setenv("VERDICT", "1")
	require.NoError(t, await())
	require.Contains(t, out.String(), "the installation succeeded, but the test could not run")

	t.Setenv("VERDICT", "2")
	require.Regexp(t, `(?s)is installed.*SKIP_TEST=yes.*bin/kubectl-cnikit test --context c -n net .* rollback cnikit 6 `,
		await())

	t.Setenv("RELEASE", `{"version": 7, "config": {"uninstall": true}}`)
	require.NoError(t, await(), "there is no network to test")
}

func TestOnDeleteWaitsOnlyForNewPods(t *testing.T) {
	j := stalledJob(t)
	synctest.Test(t, func(t *testing.T) {
		setProgress(t, "OnDelete", 0, 20)
		require.NoError(t, j.awaitRelease(t.Context(), cluster{}, "helm"))
		require.Empty(t, changes(t, j.root), "a test would say nothing about the new agents")
		setProgress(t, "OnDelete", 20, 0)
		require.ErrorContains(t, j.awaitRelease(t.Context(), cluster{}, "helm"), "no progress")
	})
}
