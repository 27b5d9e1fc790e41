package archtest

import (
	"go/ast"
	"go/token"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// harmless are the functions of the netlink library that only create or convert values.
var harmless = []string{"NewLinkAttrs", "NewIPNet", "ParseAddr", "ParseIPNet", "NewRule", "NewVeth"}

// kernelExceptions are the files that may access the kernel like internal/kernel/nl, each with
// its reason.
var kernelExceptions = map[string]string{
	"cni/bandwidth/tc_linux.go":      "configures qdiscs, filters and their ifb device, which nl does not cover",
	"cni/bridge/alias_linux_test.go": "reads aliases from the kernel's notifications, which nl.Event omits",
	"cni/cnitest/monitor_linux.go": "an independent witness: " +
		"it joins the kernel's notifications and sends nothing",
	"cni/cnitest/state_linux.go":               "an independent witness: it only reads",
	"cni/cnitest/state_linux_test.go":          "creates an ipset, which internal/kernel/nl does not",
	"cni/ifconfig/example_linux_test.go":       "shows Namespace.Netlink",
	"cni/netif/namespace_linux.go":             "Namespace.Netlink passes a handle to its caller",
	"cni/netif/namespace_linux_test.go":        "tests Namespace.Netlink",
	"cni/netif/netif_other.go":                 "the signature of Namespace.Netlink",
	"overlay/overlaytest/router_linux_test.go": "a backend as its author would write it",
	"overlay/vxlan/cost_linux_test.go":         "the bare library is the peer of the benchmarks",

	"overlay/vxlan/example_handover_linux_test.go": "code for users to copy",
	"overlay/vxlan/example_routed_linux_test.go":   "a table as its author would write it",
}

func TestOnlyNLTalksToTheKernelsNetworkConfiguration(t *testing.T) {
	report(t, checkKernel(source(t), netlinkFuncs(t), kernelExceptions))
}

// netlinkFuncs returns the functions of the netlink library that send requests to the
// kernel.
func netlinkFuncs(t *testing.T) map[string]bool {
	t.Helper()
	list := exec.Command("go", "list", "-f", "{{.Dir}}", netlink)
	list.Dir = root(t)
	dir, err := list.Output()
	require.NoError(t, err)
	lib, err := load(os.DirFS(strings.TrimSpace(string(dir))))
	require.NoError(t, err)
	funcs := map[string]bool{}
	lib.each(func(p *pkg, f *file) {
		for _, decl := range f.ast.Decls {
			fn, ok := decl.(*ast.FuncDecl)
			if ok && p.path == "." && fn.Recv == nil && fn.Name.IsExported() && !slices.Contains(harmless, fn.Name.Name) {
				funcs[fn.Name.Name] = true
			}
		}
	})
	require.Contains(t, funcs, "LinkAdd", "the library was not read")
	return funcs
}

// checkKernel finds netlink functions, handles, netlink sockets and paths of network
// sysctls outside internal/kernel/nl. internal/kernel/nl counts write requests; a request from another
// package would be missing in that count.
func checkKernel(src *tree, funcs map[string]bool, exceptions map[string]string) []string {
	var findings []string
	src.each(func(p *pkg, f *file) {
		if p.path == "internal/kernel/nl" || exceptions[f.name] != "" {
			return
		}
		lib, low := f.imported(netlink), f.imported(netlink+"/nl")
		ast.Inspect(f.ast, func(n ast.Node) bool {
			if what := kernelUse(n, lib, low, funcs, f.test); what != "" {
				findings = append(findings,
					src.at(n.Pos(), what+": only internal/kernel/nl does that; call it, or add the missing request there"))
			}
			return true
		})
	})
	return findings
}

// kernelUse returns the fault of a node, or "". lib and low are the names under which the
// file imports the netlink library and its lower layer.
func kernelUse(n ast.Node, lib, low string, funcs map[string]bool, test bool) string {
	switch n := n.(type) {
	case *ast.SelectorExpr:
		x, _ := n.X.(*ast.Ident)
		switch {
		case n.Sel.Name == "NETLINK_ROUTE":
			return "use of a route netlink socket"
		case x == nil || x.Name == "":
			return ""
		case x.Name == lib && (funcs[n.Sel.Name] || n.Sel.Name == "Handle"):
			return "use of netlink." + n.Sel.Name
		case x.Name == low && strings.HasPrefix(n.Sel.Name, "New"):
			return "use of netlink/nl." + n.Sel.Name
		}
	case *ast.BasicLit:
		s, err := strconv.Unquote(n.Value)
		if err == nil && !test && n.Kind == token.STRING && strings.HasPrefix(s, "/proc/sys/net") {
			return "path of a network sysctl"
		}
	}
	return ""
}

func TestKernelCheckFindsFaults(t *testing.T) {
	const head = "package x\nimport \"github.com/vishvananda/netlink\"\n" +
		"import low \"github.com/vishvananda/netlink/nl\"\n" +
		"import \"golang.org/x/sys/unix\"\nvar _ = low.X\nvar _ unix.X\n"
	tests := []struct {
		name, file, body, want string
	}{
		{"function value", "cni/netif/a.go", `var f = netlink.LinkAdd`, "netlink.LinkAdd"},
		{"call", "cni/netif/a.go", `func f() { netlink.LinkAdd(nil) }`, "netlink.LinkAdd"},
		{"call in a test", "cni/netif/a_test.go", `func f() { netlink.LinkList() }`, "netlink.LinkList"},
		{"handle", "cni/netif/a.go", `type t struct{ h *netlink.Handle }`, "netlink.Handle"},
		{"lower layer", "cni/netif/a.go", `func f() { low.NewNetlinkRequest(0, 0) }`, "NewNetlinkRequest"},
		{"socket", "overlay/vxlan/a.go", `var p = unix.NETLINK_ROUTE`, "route netlink socket"},
		{"sysctl", "cni/netif/a.go", `const p = "/proc/sys/net/ipv4/ip_forward"`, "network sysctl"},
		{
			"types and constructors", "cni/netif/a.go",
			`var a = netlink.NewLinkAttrs(); var s = netlink.Scope(0); var l netlink.Link`, "",
		},
		{"internal/kernel/nl itself", "internal/kernel/nl/a.go", `func f() { netlink.LinkAdd(nil) }`, ""},
		{"an exception", "cni/cnitest/monitor.go", `var p = unix.NETLINK_ROUTE`, ""},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			src := sample(t, map[string]string{tt.file: head + tt.body})
			funcs := map[string]bool{"LinkAdd": true, "LinkList": true}
			findings := checkKernel(src, funcs, map[string]string{"cni/cnitest/monitor.go": "only listens"})
			if tt.want == "" {
				assert.Empty(t, findings)
				return
			}
			require.Len(t, findings, 1)
			assert.Contains(t, findings[0], tt.want)
		})
	}
}

func TestKernelExceptionsAreNeeded(t *testing.T) {
	without := checkKernel(source(t), netlinkFuncs(t), map[string]string{})
	for name, reason := range kernelExceptions {
		assert.NotEmpty(t, reason, "%s: no reason", name)
		assert.Contains(t, strings.Join(without, "\n"), name, "%s needs its exception no longer", name)
	}
}
