package chart

import (
	"context"
	"errors"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/util/yaml"
	apps "k8s.io/client-go/kubernetes/typed/apps/v1"
	typed "k8s.io/client-go/kubernetes/typed/core/v1"

	"github.com/cnikit/cnikit/internal/test/e2e/binaries"
	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const (
	patience = 2 * time.Minute

	// wireguard has the values that this backend needs.
	wireguard = "backend=wireguard,podRanges={10.244.0.0/16}"

	// everyComponent turns on the values of all components.
	everyComponent = "--set=advertise=true,events=true,extensions=true,gc=true,gcContainerd=true,monitoring=true," +
		"namespaces=true,nodeCondition=true,policyPublish=true"

	// noPublishing is the only component that turns a value off.
	noPublishing = "no-policy-publish"
)

// tools has the programs and directories of a test, and after start an API server.
type tools struct {
	*testing.T
	root, deploy, chart string
	helmPath, cache     string

	cluster *cluster.Cluster
	core    typed.CoreV1Interface
	apps    apps.AppsV1Interface
}

func newTools(t *testing.T) tools {
	testenv.Root(t) // like the rest of this tier, whose programs take minutes to build
	root, err := filepath.Abs("../../../..")
	require.NoError(t, err)
	s := tools{T: t, root: root, deploy: filepath.Join(root, "examples/bridge-vxlan/deploy"), cache: t.TempDir()}
	s.chart = filepath.Join(s.deploy, "chart")
	s.helmPath = strings.TrimSpace(s.output(exec.CommandContext(t.Context(), filepath.Join(root, "scripts/helm.sh"))))
	return s
}

// programs builds Kubernetes unless it is cached. That takes minutes, so a test that needs it belongs in the section
// cluster of .ci/run.
func (s tools) programs() *binaries.Set {
	set, err := binaries.Ensure(s.Context(), binaries.Options{Log: s.Output()})
	require.NoError(s, err)
	return set
}

// start starts the API server.
func (s *tools) start() {
	c, err := cluster.Start(s.Context(), cluster.Options{Binaries: s.programs(), APIOnly: true, Log: s.Output()})
	require.NoError(s, err)
	s.Cleanup(func() { require.NoError(s, c.Close(context.WithoutCancel(s.Context()))) })
	config := c.Config()
	config.QPS = -1
	s.cluster, s.core, s.apps = c, typed.NewForConfigOrDie(config), apps.NewForConfigOrDie(config)
	for _, namespace := range []string{metav1.NamespaceSystem, metav1.NamespaceDefault} {
		s.await(func() error {
			_, err := s.core.Namespaces().Get(s.Context(), namespace, metav1.GetOptions{})
			return err
		})
	}
}

func (s tools) run(name string, test func(tools)) {
	s.Run(name, func(t *testing.T) {
		sub := s
		sub.T = t
		test(sub)
	})
}

// output returns the standard output of a command that must succeed.
func (s tools) output(cmd *exec.Cmd) string {
	s.Helper()
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	require.NoError(s, err, "%s\n%s", cmd, &stderr)
	return string(out)
}

// helm prepares a command for the release in kube-system.
func (s tools) helm(args ...string) *exec.Cmd {
	args = append(args, "--namespace=kube-system")
	if s.cluster == nil {
		return exec.CommandContext(s.Context(), s.helmPath, append(args, "--kubeconfig="+os.DevNull)...)
	}
	cmd := s.cluster.Command(s.Context(), s.helmPath, append(args, "--kubeconfig="+s.cluster.Kubeconfig())...)
	cmd.Env = append(cmd.Env, "KUBECACHEDIR="+s.cache)
	return cmd
}

// template renders the chart.
func (s tools) template(flags ...string) objects {
	s.Helper()
	return s.decode(s.output(s.helm(append([]string{"template", "cnikit", s.chart}, flags...)...)))
}

// kubectl passes input to a command that must succeed.
func (s tools) kubectl(input string, args ...string) string {
	s.Helper()
	cmd := s.cluster.Kubectl(s.Context(), append(args, "--cache-dir="+s.cache)...)
	cmd.Stdin = strings.NewReader(input)
	return s.output(cmd)
}

// kustomize renders a user's kustomization of the base with components. fields are its other keys, as YAML.
func (s tools) kustomize(fields string, components ...string) string {
	s.Helper()
	dir := s.TempDir()
	base, err := filepath.Rel(dir, s.deploy)
	require.NoError(s, err)
	text := fields + "\nresources: [" + base + "]\ncomponents:\n"
	for _, c := range components {
		text += "  - " + filepath.Join(base, "components", c) + "\n"
	}
	require.NoError(s, os.WriteFile(filepath.Join(dir, "kustomization.yaml"), []byte(text), 0o600))
	return s.output(exec.CommandContext(s.Context(), s.programs().Path("kube/kubectl"), "kustomize", dir))
}

// components returns the names of all components that turn a value on.
func (s tools) components() (names []string) {
	entries, err := os.ReadDir(filepath.Join(s.deploy, "components"))
	require.NoError(s, err)
	for _, e := range entries {
		if e.Name() != noPublishing {
			names = append(names, e.Name())
		}
	}
	require.NotEmpty(s, names)
	return names
}

// read returns a file of the deployment.
func (s tools) read(name string) string {
	text, err := os.ReadFile(filepath.Join(s.deploy, name))
	require.NoError(s, err)
	return string(text)
}

// objects has the objects of a manifest by kind and name, such as "DaemonSet/cnikit".
type objects map[string]map[string]any

func (s tools) decode(manifest string) objects {
	s.Helper()
	all := objects{}
	for decoder := yaml.NewYAMLOrJSONDecoder(strings.NewReader(manifest), 4096); ; {
		var o unstructured.Unstructured
		err := decoder.Decode(&o.Object)
		if errors.Is(err, io.EOF) {
			return all
		}
		require.NoError(s, err)
		if key := o.GetKind() + "/" + o.GetName(); len(o.Object) > 0 {
			require.NotContains(s, all, key)
			all[key] = o.Object
		}
	}
}

// await polls until check returns nil, and fails with its last error otherwise.
func (s tools) await(check func() error) {
	s.Helper()
	for began := time.Now(); ; time.Sleep(50 * time.Millisecond) {
		err := check()
		if err == nil {
			return
		}
		require.Less(s, time.Since(began), patience, "%v", err)
	}
}
