package binaries

import (
	"cmp"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"strings"
)

// part is a directory of programs that one run of "go build" builds.
type part struct {
	name     string   // prefix of its programs in [Set.Path]
	module   string   // directory of the Go module, relative to the repository
	packages []string // main packages: a program is named after the last element
	inputs   []string // files and directories, relative to the repository, that determine the result
	stamps   []string // values for -X
	aliases  []string // further names of the first program, which reads its own name
	cgo      bool
}

// These modules pin the versions.
const (
	e2e          = "internal/test/e2e"
	components   = e2e + "/components"
	containerd16 = e2e + "/containerd16"
	clusterSuite = e2e + "/clustersuite"
	peers        = "internal/test/interop"
)

// flags returns the flags of every build. Without the optimiser a build takes a third less
// time, and without debugging information another tenth. This is more important than the
// speed of the programs.
func flags() []string {
	return []string{"-buildvcs=false", "-trimpath", "-gcflags=all=-N -l -dwarf=false"}
}

// allParts returns the parts that Ensure builds, in the order of building: the slow parts
// come last, so that mistakes are found early.
func allParts(repository string) ([]part, error) {
	const (
		containerd = "github.com/containerd/containerd"
		plugins    = "github.com/containernetworking/plugins/plugins/"
		images     = "k8s.io/kubernetes/test/images/"
	)
	kubernetes, kubernetesErr := pinned(repository, components, "k8s.io/kubernetes")
	current, currentErr := pinned(repository, components, containerd+"/v2")
	old, oldErr := pinned(repository, containerd16, containerd)
	return []part{
		ownPart("pause"),
		ownPart("trace"),
		{
			name: "janitor", module: e2e, packages: []string{"./cmd/janitor"},
			inputs: []string{e2e + "/cmd/janitor", e2e + "/cluster/home", e2e + "/go.mod", e2e + "/go.sum"},
		},
		{
			name: "cni", module: peers, inputs: []string{peers},
			packages: []string{
				plugins + "main/bridge", plugins + "ipam/host-local", plugins + "main/loopback", plugins + "meta/portmap",
			},
		},
		containerdPart("containerd-1.6", containerd16, containerd, old),
		containerdPart("containerd-2.4", components, containerd+"/v2", current),
		{ // one program for all of Kubernetes: linking it once instead of seven times saves minutes
			name: "kube", module: components, packages: []string{"./kube"}, inputs: componentInputs("kube"),
			stamps: kubernetesStamps(kubernetes),
			aliases: []string{
				"etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "kubectl", "kube-proxy",
			},
		},
		{ // the end-to-end suite of Kubernetes, its runner, and the programs of its pods
			name: "suite", module: components, inputs: componentInputs("coredns", "e2e.test"),
			packages: []string{
				"./coredns", "./e2e.test", "github.com/onsi/ginkgo/v2/ginkgo",
				images + "agnhost", images + "regression-issue-74839",
			},
			stamps: kubernetesStamps(kubernetes),
		},
	}, cmp.Or(kubernetesErr, currentErr, oldErr)
}

// ownPart returns a program of this module that imports only the standard library: its
// result does not depend on other files or modules.
func ownPart(name string) part {
	return part{name: name, module: e2e, packages: []string{"./" + name}, inputs: []string{e2e + "/" + name}}
}

func containerdPart(name, module, containerd, version string) part {
	return part{
		name: name, module: module, inputs: []string{module + "/go.mod", module + "/go.sum"},
		packages: []string{
			containerd + "/cmd/containerd", containerd + "/cmd/containerd-shim-runc-v2", containerd + "/cmd/ctr",
		},
		stamps: []string{containerd + "/version.Version=" + version},
	}
}

// componentInputs returns the pins of the module components and some of its directories.
func componentInputs(dirs ...string) []string {
	inputs := []string{components + "/go.mod", components + "/go.sum"}
	for _, dir := range dirs {
		inputs = append(inputs, components+"/"+dir)
	}
	return inputs
}

// kubernetesStamps returns the linker values for the version that programs of Kubernetes
// report.
func kubernetesStamps(version string) []string {
	const stamp = "k8s.io/component-base/version.git"
	major, rest, _ := strings.Cut(strings.TrimPrefix(version, "v"), ".")
	minor, _, _ := strings.Cut(rest, ".")
	return []string{stamp + "Version=" + version, stamp + "Major=" + major, stamp + "Minor=" + minor}
}

// pinned returns the version of a module in another module's go.mod.
func pinned(repository, module, required string) (string, error) {
	name := filepath.Join(repository, filepath.FromSlash(module), "go.mod")
	content, err := os.ReadFile(name)
	if err != nil {
		return "", fmt.Errorf("read the pinned version of %s: %w", required, err)
	}
	for line := range strings.Lines(string(content)) {
		fields := strings.Fields(strings.TrimPrefix(strings.TrimSpace(line), "require "))
		if len(fields) >= 2 && fields[0] == required && strings.HasPrefix(fields[1], "v") {
			return fields[1], nil
		}
	}
	return "", fmt.Errorf("read the pinned version of %s: %s does not require it", required, name)
}

// programs returns the names of the files in the part's directory.
func (p part) programs() []string {
	names := make([]string, 0, len(p.packages)+len(p.aliases))
	for _, pkg := range p.packages {
		names = append(names, path.Base(pkg))
	}
	return append(names, p.aliases...)
}
