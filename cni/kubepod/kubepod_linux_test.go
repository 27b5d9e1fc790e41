package kubepod

import (
	"context"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
)

func request(t testing.TB, args string) *cni.Request[any] {
	parsed, err := cni.ParseArgs(args)
	require.NoError(t, err)
	return &cni.Request[any]{Command: cni.CommandAdd, Args: parsed}
}

func readWeb(t testing.TB) error { return Read(t.Context(), request(t, webArgs), new(any), new(any)) }

func requireCode(t *testing.T, want cni.Code, err error) {
	t.Helper()
	require.Error(t, err)
	require.Equal(t, want, cni.AsError(err).Code, err)
	require.NotContains(t, err.Error(), "secret-")
}

func TestRead(t *testing.T) {
	n := newNode(t)
	requireCode(t, cni.CodeTryAgain, readWeb(t))
	require.NoError(t, n.ensureAfter(0))

	var pod corev1.Pod
	var namespace corev1.Namespace
	require.NoError(t, Read(t.Context(), request(t, webArgs), &pod, &namespace))
	assert.Equal(t, "node1", pod.Spec.NodeName)
	assert.Equal(t, map[string]string{"team": "a"}, namespace.Labels)

	before := n.countRequests()
	require.NoError(t, Read(t.Context(), request(t, webArgs), &pod, nil))
	require.NoError(t, Read(t.Context(), request(t, webArgs), nil, &namespace))
	assert.Equal(t, before+2, n.countRequests())

	requireCode(t, cni.CodeInternal, Read(t.Context(), request(t, webArgs), new(struct{ Spec int }), nil))
}

func TestReadChecksTheUID(t *testing.T) {
	const mirror = `{"metadata": {"uid": "u1", "annotations": {"kubernetes.io/config.mirror": "hash"}},
		"spec": {"nodeName": "node1"}}`
	n := newNode(t)
	require.NoError(t, n.ensureAfter(0))

	for _, c := range []struct {
		pod, uid string
		want     cni.Code
	}{
		{webPod, "", 0}, {webPod, "predecessor", cni.CodeInvalidEnvironment},
		{mirror, "hash", 0}, {mirror, "newer-hash", cni.CodeTryAgain},
		{"", "hash", cni.CodeTryAgain}, {"<html>", "u1", cni.CodeTryAgain},
	} {
		n.locked(func() { n.objects[podPath("shop", "web")] = c.pod })

		var pod corev1.Pod
		err := Read(t.Context(), request(t, strings.Replace(webArgs, "u1", c.uid, 1)), &pod, nil)
		if c.want == 0 {
			require.NoError(t, err)
			assert.Equal(t, "node1", pod.Spec.NodeName)
		} else {
			requireCode(t, c.want, err)
			assert.Zero(t, pod)
		}
	}
}

func TestFailuresOfTheServerMeanTryAgain(t *testing.T) {
	n := newNode(t)
	require.NoError(t, n.ensureAfter(0))

	for _, path := range []string{namespacePath("shop"), podPath("shop", "web")} {
		for _, status := range []int{http.StatusFound, 401, 403, 404, 429, 500, 503} {
			n.locked(func() { n.statuses[path] = status })
			err := readWeb(t)
			requireCode(t, cni.CodeTryAgain, err)
			assert.ErrorContains(t, err, "the server's reason")
		}
	}

	n.locked(func() { n.statuses[podPath("shop", "web")] = 0 })
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	requireCode(t, cni.CodeTryAgain, Read(ctx, request(t, webArgs), new(any), nil))

	n.server.Close()
	requireCode(t, cni.CodeTryAgain, readWeb(t))
}

func TestReadHonorsRetryAfter(t *testing.T) {
	for _, c := range []struct {
		status     int
		retryAfter string
		retried    bool
	}{
		{429, "1", true}, {503, "0", true}, {429, "", false}, {429, "-1", false}, {429, "60", false}, {401, "1", false},
	} {
		n := newNode(t)
		require.NoError(t, n.ensureAfter(0))
		path := podPath("shop", "web")
		n.locked(func() { n.retryAfter = c.retryAfter })
		n.play([]event{answers(c.status, path), afterFirst(path, func(n *node) { clear(n.statuses) })})

		began := time.Now()
		err := readWeb(t)
		if c.retried {
			require.NoError(t, err, c)
			assert.GreaterOrEqual(t, time.Since(began), time.Second, c)
		} else {
			requireCode(t, cni.CodeTryAgain, err)
			assert.ErrorContains(t, err, "the server's reason", c)
		}
	}
}

func TestRefusedRequestsNeverReachTheServer(t *testing.T) {
	n := newNode(t)
	require.NoError(t, n.ensureAfter(0))
	before := n.countRequests()

	for _, command := range []cni.Command{cni.CommandDel, cni.CommandGC, cni.CommandStatus} {
		r := request(t, webArgs)
		r.Command = command
		requireCode(t, cni.CodeInternal, Read(t.Context(), r, new(any), nil))
	}
	for _, args := range []string{
		"", "K8S_POD_NAME=web", "K8S_POD_NAMESPACE=shop",
		"K8S_POD_NAME=web/log;" + webArgs, "K8S_POD_NAMESPACE=..;" + webArgs,
	} {
		requireCode(t, cni.CodeInvalidEnvironment, Read(t.Context(), request(t, args), new(any), nil))
	}
	assert.Equal(t, before, n.countRequests())
}

func TestFakePodTakesAPITypes(t *testing.T) {
	r := request(t, "")
	r.Args, r.Env = cnitest.FakePod(t, corev1.Pod{Spec: corev1.PodSpec{NodeName: "node1"}},
		&corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: "shop"}})

	var pod corev1.Pod
	var namespace corev1.Namespace
	require.NoError(t, Read(t.Context(), r, &pod, &namespace))
	assert.Equal(t, cni.Pod{Namespace: pod.Namespace, Name: pod.Name, UID: string(pod.UID)}, r.Pod())
	assert.Equal(t, []string{"shop", "shop", "node1"}, []string{pod.Namespace, namespace.Name, pod.Spec.NodeName})
}

// BenchmarkPlugin executes the same plugin with Read and with client-go in turn, and compares their CPU time and size.
func BenchmarkPlugin(b *testing.B) {
	n := newNode(b)
	require.NoError(b, n.ensureAfter(0))

	var programs [2]string
	var sizes [2]float64
	for i, source := range []string{"./testdata/plugin", "./testdata/clientgo"} {
		content, err := os.ReadFile(cnitest.Build(b, source))
		require.NoError(b, err)
		programs[i], sizes[i] = filepath.Join(b.TempDir(), "mesh"), float64(len(content))
		require.NoError(b, os.WriteFile(programs[i], content, 0o700))
		require.NoError(b, os.WriteFile(kubeconfigOf(programs[i]), n.stored().kubeconfig(), 0o600))
	}

	for _, command := range []string{"ADD", "DEL"} {
		b.Run(command, func(b *testing.B) {
			var cpu [2]time.Duration
			for b.Loop() {
				for i, program := range programs {
					cpu[i] += execute(b, program, command)
				}
			}
			b.ReportMetric(cpu[0].Seconds()*1000/float64(b.N), "cpu-ms")
			b.ReportMetric(cpu[1].Seconds()/cpu[0].Seconds(), "client-go/ours-cpu")
			b.ReportMetric(sizes[1]/sizes[0], "client-go/ours-size")
		})
	}
}

func execute(b *testing.B, program, command string) (cpu time.Duration) {
	plugin := exec.CommandContext(b.Context(), program)
	plugin.Stdin = strings.NewReader(`{"cniVersion": "1.1.0", "name": "net", "type": "mesh"}`)
	plugin.Env = []string{
		"CNI_COMMAND=" + command, "CNI_CONTAINERID=c", "CNI_IFNAME=eth0", "CNI_NETNS=" + cnitest.NoNetNS,
		"CNI_ARGS=" + webArgs,
	}

	out, err := plugin.CombinedOutput()
	require.NoError(b, err, "%s", out)
	require.Equal(b, command == "ADD", strings.Contains(string(out), "node1"))
	return plugin.ProcessState.UserTime() + plugin.ProcessState.SystemTime()
}
