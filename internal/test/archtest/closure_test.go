package archtest

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// brings lists the modules that a third-party module may require. The test checks all
// packages that a package links, so that new requirements of a dependency are detected.
var brings = map[string][]string{
	"github.com/containernetworking/cni": nil,
	"github.com/vishvananda/netlink":     {"github.com/vishvananda/netns", "golang.org/x/sys"},
	"github.com/vishvananda/netns":       {"golang.org/x/sys"},
	"github.com/fsnotify/fsnotify":       {"golang.org/x/sys"},
	"github.com/go-logr/logr":            nil,
	"github.com/BurntSushi/toml":         nil,
	"github.com/cilium/ebpf":             {"golang.org/x/sys"},
	"github.com/prometheus/client_golang": {
		"github.com/beorn7/perks", "github.com/cespare/xxhash/v2", "github.com/munnerz/goautoneg",
		"github.com/prometheus/client_model", "github.com/prometheus/common", "github.com/prometheus/procfs",
		"google.golang.org/protobuf", "golang.org/x/sys",
	},
	"golang.zx2c4.com/wireguard/wgctrl": {
		"github.com/josharian/native", "github.com/mdlayher/genetlink", "github.com/mdlayher/netlink",
		"github.com/mdlayher/socket", "golang.org/x/crypto", "golang.org/x/net", "golang.org/x/sync", "golang.org/x/sys",
	},
	"google.golang.org/grpc": {
		"google.golang.org/genproto/googleapis/rpc", "google.golang.org/protobuf",
		"golang.org/x/net", "golang.org/x/sys", "golang.org/x/text",
	},
	"google.golang.org/protobuf": nil,
	"golang.org/x/sys":           nil,
	// The requirements of Kubernetes are not restricted, but only the packages that name
	// it may link them.
	"k8s.io/client-go":    {anyModule},
	"k8s.io/apimachinery": {anyModule},
	"k8s.io/cri-api":      {"github.com/gogo/protobuf"},
	"k8s.io/api":          {anyModule},
}

const anyModule = "*"

// node is a package as "go list -json" describes it.
type node struct {
	ImportPath string
	Standard   bool
	Imports    []string
	Module     *struct{ Path string }
}

func TestLinkedModulesAreInTheTable(t *testing.T) {
	for _, goos := range []string{"linux", "darwin", "windows"} {
		t.Run(goos, func(t *testing.T) {
			report(t, checkClosure(listDeps(t, goos), table))
		})
	}
}

// listDeps returns every package that the module links on a platform.
func listDeps(t *testing.T, goos string) map[string]node {
	t.Helper()
	list := exec.Command("go", "list", "-deps", "-json=ImportPath,Standard,Imports,Module", "./...")
	list.Dir = root(t)
	list.Env = append(list.Environ(), "GOOS="+goos, "CGO_ENABLED=0")
	var stderr bytes.Buffer
	list.Stderr = &stderr
	out, err := list.Output()
	require.NoError(t, err, "go list: %s", &stderr)
	nodes := map[string]node{}
	for decoder := json.NewDecoder(bytes.NewReader(out)); ; {
		var n node
		err := decoder.Decode(&n)
		if errors.Is(err, io.EOF) {
			break
		}
		require.NoError(t, err)
		nodes[n.ImportPath] = n
	}
	require.NotEmpty(t, nodes)
	return nodes
}

// checkClosure compares the third-party modules that each package links, directly or
// indirectly, with its row.
func checkClosure(nodes map[string]node, rows []row) []string {
	var findings []string
	for _, importPath := range slices.Sorted(maps.Keys(nodes)) {
		own, ok := strings.CutPrefix(importPath, modulePath+"/")
		if !ok {
			continue
		}
		may := modulesOf(rows, own)
		if may[anyModule] {
			continue
		}
		linked := map[string]string{} // module: the package that imports it
		collect(nodes, importPath, linked, map[string]bool{})
		for _, module := range slices.Sorted(maps.Keys(linked)) {
			if !may[module] {
				findings = append(findings, fmt.Sprintf("%s links module %s (by %s), which its row does not bring: "+
					"drop it, or add it to the table or to brings in internal/test/archtest", own, module, linked[module]))
			}
		}
	}
	return findings
}

func collect(nodes map[string]node, importPath string, linked map[string]string, seen map[string]bool) {
	if seen[importPath] {
		return
	}
	seen[importPath] = true
	for _, imp := range nodes[importPath].Imports {
		n, ok := nodes[imp]
		if !ok || n.Standard {
			continue
		}
		if n.Module != nil && n.Module.Path != modulePath && linked[n.Module.Path] == "" {
			linked[n.Module.Path] = importPath
		}
		collect(nodes, imp, linked, seen)
	}
}

// modulesOf returns the modules that a package may link: the modules of its row, their
// requirements, and the same for the packages of this module that it may import.
func modulesOf(rows []row, pkgPath string) map[string]bool {
	may := map[string]bool{}
	var visit func(string)
	seen := map[string]bool{}
	visit = func(pkgPath string) {
		r, ok := find(rows, pkgPath)
		if !ok || seen[pkgPath] {
			return
		}
		seen[pkgPath] = true
		if !r.pure {
			may[xsys] = true
		}
		for _, entry := range r.third {
			module := moduleOf(entry)
			may[module] = true
			for _, brought := range brings[module] {
				may[brought] = true
			}
		}
		for _, own := range r.own {
			if own == "public" {
				may[anyModule] = true // the rows of its imports determine this
			}
			visit(own)
			for _, below := range rows {
				if matches(own, below.path) {
					visit(below.path)
				}
			}
		}
	}
	visit(pkgPath)
	return may
}

// moduleOf returns the module of an entry of the table.
func moduleOf(entry string) string {
	best := ""
	for module := range brings {
		if matches(module+"/...", strings.TrimSuffix(entry, "/...")) && len(module) > len(best) {
			best = module
		}
	}
	return best
}

func TestEveryModuleOfTheTableListsItsRequirements(t *testing.T) {
	for _, r := range table {
		assert.NotEmpty(t, r.why, "row %s gives no reason", r.path)
		for _, entry := range r.third {
			assert.NotEmpty(t, moduleOf(entry), "row %s: no entry of brings covers %s", r.path, entry)
		}
	}
}

func TestClosureCheckFindsFaults(t *testing.T) {
	module := func(path string) *struct{ Path string } { return &struct{ Path string }{path} }
	nodes := map[string]node{}
	add := func(importPath, modulePath string, imports ...string) {
		nodes[importPath] = node{ImportPath: importPath, Imports: imports, Module: module(modulePath)}
	}
	add(modulePath+"/cni", modulePath, cniTypes)
	add(modulePath+"/cni/chain", modulePath, modulePath+"/cni")
	add(cniTypes, "github.com/containernetworking/cni")
	assert.Empty(t, checkClosure(nodes, table))

	add(cniTypes, "github.com/containernetworking/cni", "go.opentelemetry.io/otel")
	add("go.opentelemetry.io/otel", "go.opentelemetry.io/otel")
	findings := checkClosure(nodes, table)
	require.Len(t, findings, 2, "both cni and its importers link the newcomer")
	assert.Contains(t, findings[0], "cni links module go.opentelemetry.io/otel (by "+cniTypes+")")
}
