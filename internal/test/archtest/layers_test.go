package archtest

import (
	"bytes"
	"fmt"
	"maps"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// A layerRule restricts what packages link, directly or indirectly. Its fields are regular expressions for whole import
// paths, which are relative for this module; "/..." stands for a package and all below it. Set either deny or only.
type layerRule struct {
	name         string
	from, except string
	deny         string // packages that they must not link
	only         string // the packages of other modules that they may link
	why          string
}

const (
	netlink = "github.com/vishvananda/netlink"

	lightModules = `github.com/containernetworking/cni/...|github.com/vishvananda/...|golang.org/x/sys/...|` +
		`github.com/fsnotify/...|golang.org/x/text/...|github.com/moby/sys/mountinfo`
	kits        = `(cni/cni|ipam/ipam|overlay/overlay|reconcile/reconcile|datapath/datapath|.*/extension)test/...`
	testSupport = kits + `|internal/test/...|datapath/internal/(crash|random)|cni/remote/internal/testagent`
	demos       = `examples/(.*/cnikit-lab|count-and-drop|redirect-packets|trace-verdicts|internal/wire)` // they build namespaces
	assemblies  = `examples/...|internal/test/...`
	kubernetes  = `.*/kube|internal/kubewatch|overlay/agent/(policies|cri|internal/manifest)`
)

// layerRules are the rules of docs/design/architecture.md.
var layerRules = []layerRule{
	{
		name: "the core is pure", from: `cni|ipam|reconcile|overlay`,
		deny: `internal/kernel/...|github.com/vishvananda/...`,
		why:  "protocol, allocation, planning and reconciliation must be usable and testable without a kernel",
	},
	{
		name: "libraries are light", from: `(cni|ipam|reconcile|overlay|internal)/...`,
		except: kubernetes + `|.*/metrics|overlay/(agent|wireguard)/...|internal/test/...`, only: lightModules,
		why: "an importer inherits our modules, so each large one enters through a package of its own",
	},
	{
		name: "the protocol stands alone", from: `cni`, only: `github.com/containernetworking/cni/...`,
		why: "every plugin links it",
	},
	{
		name: "plugins start fast",
		from: `cni(/(bridge|ptp|portmap|bandwidth|loopback|ifconfig|netif|state|remote))?|ipam/plugin|overlay/policy/guard`,
		deny: `net/http|reconcile|github.com/containernetworking/cni/(libcni|pkg/skel)`,
		why:  "a plugin is executed for each pod",
	},
	{
		name: "reading the Pod is optional", from: `cni/dropin|examples/(pod-sysctl|point-to-point)`,
		deny: `net/http|cni/kubepod`, why: "a plugin that only installs itself needs no HTTP client",
	},
	{
		name: "Kubernetes is optional", from: `.*`, except: kubernetes + `|` + assemblies, deny: `k8s.io/...`,
		why: "programs with another source of nodes must not link its libraries",
	},
	{
		name: "eBPF is optional", from: `.*`, except: `datapath/...|overlay/agent/extensions|` + assemblies,
		deny: `github.com/cilium/ebpf/...`, why: "only programs with hooks need it",
	},
	{
		name: "gRPC is optional", from: `.*`,
		except: `datapath/extension/...|overlay/agent/(extensions|cri)|` + assemblies,
		deny:   `google.golang.org/grpc/...`, why: "only programs that talk to extensions or to the runtime need it",
	},
	{
		name: "Prometheus is optional", from: `.*`, except: `.*/metrics?|overlay/agent/prometheus|` + assemblies,
		deny: `github.com/prometheus/...`, why: "a program chooses its monitoring",
	},
	{
		name: "the families are independent", from: `(cni|ipam|reconcile|datapath)/...`, deny: `overlay/...|examples/...`,
		why: "only the overlay builds on the others",
	},
	{
		name: "backends are chosen by the program", from: `overlay/...`, except: `overlay/(vxlan|wireguard)/...`,
		deny: `overlay/(vxlan|wireguard)/...|golang.zx2c4.com/...`,
		why:  "our backends use the same interfaces as a third party's",
	},
	{
		name: "the agent is on top", from: `(overlay|internal)/...`, except: `overlay/agent/...|internal/test/...`,
		deny: `overlay/agent/...|examples/...`, why: "each package must work without it",
	},
	{
		name: "the agent's parts are below it", from: `overlay/agent/internal/...`, deny: `overlay/agent`,
		why: "a part gets the few values that it needs, not the whole agent",
	},
	{
		name: "kernel access is at the bottom", from: `internal/kernel/...`,
		deny: `(cni|ipam|reconcile|overlay|datapath)/...`, why: "all families share it",
	},
	{
		name: "test support does not ship", from: `.*`, except: testSupport + `|` + demos,
		deny: testSupport, why: "it links package testing, and is not written for production",
	},
}

func pattern(paths string) *regexp.Regexp {
	return regexp.MustCompile(`^(` + strings.ReplaceAll(paths, "/...", "(/.*)?") + `)$`)
}

// foreign reports whether an import path belongs to another module.
func foreign(importPath string) bool {
	first, _, _ := strings.Cut(importPath, "/")
	return strings.Contains(first, ".")
}

// check takes the packages that each package of this module links.
func (r layerRule) check(links map[string][]string) (faults []string) {
	from, except, deny, only := pattern(r.from), pattern(r.except), pattern(r.deny), pattern(r.only)
	forbidden := func(linked string) bool {
		return deny.MatchString(linked) || r.only != "" && foreign(linked) && !only.MatchString(linked)
	}
	for own, linked := range links {
		i := slices.IndexFunc(linked, forbidden)
		if i >= 0 && from.MatchString(own) && !except.MatchString(own) {
			faults = append(faults, fmt.Sprintf("%s links %s, but %s: %s", own, linked[i], r.name, r.why))
		}
	}
	return faults
}

// linkedPackages returns the packages that each package of this module links on a platform.
func linkedPackages(t *testing.T, goos string) map[string][]string {
	t.Helper()
	list := exec.Command("go", "list", "-f", `{{.ImportPath}} {{join .Deps " "}}`, "./...")
	list.Dir = root(t)
	list.Env = append(list.Environ(), "GOOS="+goos, "CGO_ENABLED=0")
	var stderr bytes.Buffer
	list.Stderr = &stderr
	out, err := list.Output()
	require.NoError(t, err, "go list: %s", &stderr)
	links := map[string][]string{}
	for line := range strings.Lines(string(out)) {
		// The standard library has a folder internal, too.
		paths := slices.DeleteFunc(strings.Fields(line), pattern(`internal/...`).MatchString)
		for i, path := range paths {
			paths[i] = strings.TrimPrefix(path, modulePath+"/")
		}
		links[paths[0]] = paths[1:]
	}
	return links
}

func TestLayers(t *testing.T) {
	for _, goos := range []string{"linux", "darwin", "windows"} {
		links := linkedPackages(t, goos)
		for _, r := range layerRules {
			require.True(t, slices.ContainsFunc(slices.Collect(maps.Keys(links)), pattern(r.from).MatchString), r.name)
			report(t, r.check(links))
		}
	}
}

func TestEachLayerRuleFindsAFault(t *testing.T) {
	for i, link := range [][2]string{
		{"ipam", "internal/kernel/nl"},
		{"cni/chain", "go.opentelemetry.io/otel"},
		{"cni", "golang.org/x/text/transform"},
		{"cni/remote", "net/http"},
		{"cni/dropin", "cni/kubepod"},
		{"overlay/agent", "k8s.io/client-go/rest"},
		{"overlay/agent/policies", "github.com/cilium/ebpf"},
		{"datapath/attach", "google.golang.org/grpc"},
		{"overlay/wireguard", "github.com/prometheus/client_golang/prometheus"},
		{"cni/repair", "overlay"},
		{"overlay/filter", "overlay/vxlan"},
		{"overlay/policy", "overlay/agent/internal/host"},
		{"overlay/agent/internal/manifest", "overlay/agent"},
		{"internal/kernel/nat", "cni"},
		{"examples/macvlan", "cni/cnitest"},
	} {
		assert.Len(t, layerRules[i].check(map[string][]string{link[0]: {"context", link[1]}}), 1, layerRules[i].name)
		assert.Empty(t, layerRules[i].check(map[string][]string{link[0]: {"context"}}), layerRules[i].name)
	}
}

// An example that needs an internal package shows a gap in the API. Its tests may use only the fake API server,
// and testenv to say when they are skipped.
func TestExamplesImportOnlyPublicPackages(t *testing.T) {
	src := source(t)
	src.each(func(p *pkg, f *file) {
		for _, spec := range f.ast.Imports {
			own, internal := strings.CutPrefix(strings.Trim(spec.Path.Value, `"`), modulePath+"/internal/")
			allowed := f.test && (own == "test/fakeapi" || own == "test/testenv")
			if internal && strings.HasPrefix(p.path, "examples/") && !allowed {
				t.Error(src.at(spec.Pos(), "a reader who copies the example cannot import internal/"+own))
			}
		}
	})
}
