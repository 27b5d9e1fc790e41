package main

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/util/yaml"

	"github.com/cnikit/cnikit/datapath/extension"
)

// "go generate" records the checksums of the sources that it has compiled, so this test needs no clang.
func TestObjectIsCurrent(t *testing.T) {
	sources, _ := filepath.Glob("bpf/*.[ch]")
	require.NotEmpty(t, sources)

	for _, file := range sources {
		sum := fmt.Sprintf("%x", sha256.Sum256([]byte(read(t, file))))
		if !strings.Contains(read(t, "ports_sums.go"), sum) {
			t.Errorf(`%s has changed since the object was compiled; run "go generate"`, file)
		}
	}
}

func TestImageStartsTheProgram(t *testing.T) {
	dockerfile := read(t, "Dockerfile")
	assert.Contains(t, dockerfile, "COPY bin/datapath-extension /bin/")
	assert.Contains(t, dockerfile, `ENTRYPOINT ["/bin/datapath-extension"`, "without brackets, the image needs a shell")
}

func read(t require.TestingT, file string) string {
	content, err := os.ReadFile(file)
	require.NoError(t, err)
	return string(content)
}

// registration is a DatapathExtension.
type registration struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`

	Spec struct {
		Policy  extension.Policy `json:"attachmentPolicy"`
		Link    bool             `json:"link"`
		Version string           `json:"version"`
		Timeout int              `json:"timeoutSeconds"`
		UID     int              `json:"uid"`
		Maps    []string         `json:"maps"`
	} `json:"spec"`
}

func readManifest(t *testing.T) (r registration, set appsv1.DaemonSet) {
	wanted := map[string]any{"cnikit.io/v1alpha1 DatapathExtension": &r, "apps/v1 DaemonSet": &set}
	readObjects(t, "datapath-extension.yaml", wanted)
	return r, set
}

// readObjects refuses unknown fields, as kubectl does.
func readObjects(t *testing.T, file string, wanted map[string]any) {
	for document := range strings.SplitSeq(read(t, file), "\n---\n") {
		var fields map[string]any
		require.NoError(t, yaml.UnmarshalStrict([]byte(document), &fields))

		if kind := fmt.Sprint(fields["apiVersion"], " ", fields["kind"]); wanted[kind] != nil {
			require.NoError(t, runtime.DefaultUnstructuredConverter.FromUnstructuredWithValidation(fields, wanted[kind], true))
			delete(wanted, kind)
		}
	}
	require.Empty(t, wanted, "the manifest lacks these objects")
}

func TestManifestRunsOnEachNode(t *testing.T) {
	_, set := readManifest(t)
	pod := set.Spec.Template.Spec
	assert.Subset(t, set.Spec.Template.Labels, set.Spec.Selector.MatchLabels)
	assert.Equal(t, map[string]string{"kubernetes.io/os": "linux"}, pod.NodeSelector)
	assert.Contains(t, pod.Tolerations, corev1.Toleration{Operator: corev1.TolerationOpExists})
	assert.Equal(t, "system-node-critical", pod.PriorityClassName, "a full node must still run the extension")

	update := set.Spec.UpdateStrategy.RollingUpdate
	require.NotNil(t, update)
	assert.NotEqual(t, update.MaxSurge.String() == "0", update.MaxUnavailable.String() == "0",
		"exactly one of maxSurge and maxUnavailable must be 0")
	assert.Equal(t, pod.HostNetwork, update.MaxSurge.String() == "0",
		"the old process should wait for the new one, unless they share the node's port")

	container := pod.Containers[0]
	assert.Equal(t, "localhost/datapath-extension:dev", container.Image, `"make deploy" replaces this name`)
	assert.Empty(t, container.Command, "the image has an entrypoint; use args")
	if limit := container.Resources.Limits.Memory().Value(); limit > 0 {
		assert.GreaterOrEqual(t, limit, max(16<<20, container.Resources.Requests.Memory().Value()), "memory limit")
	}
}

func TestManifestSuitsTheAgent(t *testing.T) {
	r, set := readManifest(t)
	pod := set.Spec.Template.Spec
	container := pod.Containers[0]
	assert.Contains(t, []extension.Policy{extension.Always, extension.Eventually, extension.BestEffort}, r.Spec.Policy)
	assert.True(t, r.Spec.Policy != extension.Always || pod.HostNetwork, "with Always, the pod would wait for itself")

	socketDir := mountOf(t, pod, "/run/cnikit/extensions/"+r.Name, corev1.HostPathDirectoryOrCreate)
	assert.Contains(t, container.Args, "-socket="+path.Join(socketDir, extension.SocketName))
	assert.Equal(t, "/host/bpf", mountOf(t, pod, "/sys/fs/bpf", corev1.HostPathDirectory), "as in the agent")

	needed := []corev1.Capability{"BPF"}
	if !r.Spec.Link {
		needed = append(needed, "NET_ADMIN", "PERFMON")
	}
	own, shared := container.SecurityContext, cmp.Or(pod.SecurityContext, &corev1.PodSecurityContext{})
	assert.Subset(t, own.Capabilities.Add, needed)
	assert.Empty(t, cmp.Or(own.RunAsUser, shared.RunAsUser), "only root gets the capabilities")
	assert.Empty(t, cmp.Or(own.RunAsNonRoot, shared.RunAsNonRoot), "only root gets the capabilities")
}

// mountOf returns the path at which the container can write to a directory of the node.
func mountOf(t *testing.T, pod corev1.PodSpec, dir string, kind corev1.HostPathType) string {
	for _, volume := range pod.Volumes {
		for _, mount := range pod.Containers[0].VolumeMounts {
			if volume.HostPath != nil && volume.HostPath.Path == dir && mount.Name == volume.Name && !mount.ReadOnly {
				assert.Equal(t, &kind, volume.HostPath.Type, dir)
				return mount.MountPath
			}
		}
	}
	t.Errorf("the container has no writable mount of the node's %s", dir)
	return ""
}
