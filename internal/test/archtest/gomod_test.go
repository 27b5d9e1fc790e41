package archtest

import (
	"encoding/json"
	"fmt"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// goLine is the Go version that importers inherit. "go get" raises it silently, so the test
// checks it.
const goLine = "1.25.0"

// lowest are the direct requirements: the lowest versions with the features that the code
// uses, which the reason names. Importers inherit them, and "go get" raises them silently.
var lowest = map[string]struct{ version, reason string }{
	"github.com/BurntSushi/toml":          {"v1.6.0", "cilium/ebpf"},
	"github.com/cilium/ebpf":              {"v0.22.0", "reads the longer BTF header of Linux 7.1"},
	"github.com/containernetworking/cni":  {"v1.2.2", "results of version 1.1.0"},
	"github.com/fsnotify/fsnotify":        {"v1.6.0", "Event.Has"},
	"github.com/go-logr/logr":             {"v1.4.2", "client-go"},
	"github.com/moby/sys/mountinfo":       {"v0.6.2", "the oldest that was tried; containerd 1.6 has it"},
	"github.com/prometheus/client_golang": {"v1.19.0", "the first that does not link golang_protobuf_extensions"},
	"github.com/spf13/pflag":              {"v1.0.10", "cilium/ebpf"},
	"k8s.io/klog/v2":                      {"v2.130.1", "client-go"},
	"github.com/stretchr/testify":         {"v1.11.1", "cilium/ebpf"},
	"github.com/vishvananda/netlink":      {"v1.3.0", "RouteListFilteredIter"},
	"github.com/vishvananda/netns":        {"v0.0.4", "vishvananda/netlink"},
	"golang.org/x/sys":                    {"v0.43.0", "cilium/ebpf"},
	"golang.org/x/text":                   {"v0.32.0", "golang.org/x/net"},
	"sigs.k8s.io/yaml":                    {"v1.4.0", "client-go"},
	"gopkg.in/evanphx/json-patch.v4":      {"v4.12.0", "client-go"},
	"google.golang.org/grpc":              {"v1.64.1", "NewClient, without the monolithic module genproto"},
	"google.golang.org/protobuf":          {"v1.36.5", "client-go"},
	"k8s.io/api":                          {"v0.33.0", "client-go"},
	"k8s.io/apimachinery":                 {"v0.33.0", "client-go"},
	"golang.zx2c4.com/wireguard/wgctrl": {
		"v0.0.0-20230429144221-925a1e7659e6", "it does not have releases; the oldest commit that was tried",
	},
	"k8s.io/cri-api": {
		"v0.30.0", "the last that does not raise grpc; ListPodSandbox is the same in all",
	},
	"k8s.io/client-go": {"v0.33.0", "ListWatch.ListWithContextFunc"},
}

// goMod is the output of "go mod edit -json".
type goMod struct {
	Module    struct{ Path string }
	Go        string
	Toolchain string
	Require   []struct {
		Path, Version string
		Indirect      bool
	}
	Replace []any
	Exclude []any
	Tool    []any
}

func TestGoModKeepsItsPromises(t *testing.T) {
	mod := readGoMod(t, root(t))
	require.Equal(t, modulePath, mod.Module.Path)
	report(t, checkGoMod(mod))
}

func readGoMod(t *testing.T, dir string) (mod goMod) {
	t.Helper()
	edit := exec.Command("go", "mod", "edit", "-json")
	edit.Dir = dir
	out, err := edit.Output()
	require.NoError(t, err)
	require.NoError(t, json.Unmarshal(out, &mod))
	return mod
}

func checkGoMod(mod goMod) []string {
	var findings []string
	bad := func(format string, args ...any) {
		findings = append(findings, "go.mod: "+fmt.Sprintf(format, args...))
	}
	if mod.Go != goLine {
		bad("says go %s; every importer inherits it, so it stays go %s "+
			"(a go get lifted it: find the requirement and lower it)", mod.Go, goLine)
	}
	if mod.Toolchain != "" {
		bad("has a toolchain line (%s); remove it", mod.Toolchain)
	}
	if len(mod.Replace)+len(mod.Exclude) > 0 {
		bad("has replace or exclude directives, which importers do not get; remove them")
	}
	if len(mod.Tool) > 0 {
		bad("has a tool block, which makes the tools requirements of every importer; use internal/tools/linters")
	}
	for _, required := range mod.Require {
		if want := lowest[required.Path].version; !required.Indirect && required.Version != want {
			bad("requires %s %s, and the lowest version that works is %q: "+
				"lower it, or change internal/test/archtest/gomod_test.go with the reason",
				required.Path, required.Version, want)
		}
	}
	return findings
}

func TestGoModCheckFindsFaults(t *testing.T) {
	tests := []struct {
		name, mod, want string
	}{
		{"kept", `{"Go":"1.25.0","Require":[{"Path":"k8s.io/client-go","Version":"v0.33.0"},{"Path":"golang.org/x/net","Version":"v0.47.0","Indirect":true}]}`, ""},
		{"go line lifted", `{"Go":"1.26.0"}`, "go 1.26.0"},
		{"go line without patch", `{"Go":"1.25"}`, "go 1.25;"},
		{"toolchain", `{"Go":"1.25.0","Toolchain":"go1.26.8"}`, "toolchain line"},
		{"replace", `{"Go":"1.25.0","Replace":[{}]}`, "replace"},
		{"exclude", `{"Go":"1.25.0","Exclude":[{}]}`, "exclude"},
		{"tool", `{"Go":"1.25.0","Tool":[{"Path":"x"}]}`, "tool block"},
		{"lifted", `{"Go":"1.25.0","Require":[{"Path":"k8s.io/client-go","Version":"v0.33.1"}]}`, "client-go v0.33.1"},
		{"unknown", `{"Go":"1.25.0","Require":[{"Path":"k8s.io/kubernetes","Version":"v1.33.0"}]}`, "kubernetes v1.33.0"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			var mod goMod
			require.NoError(t, json.Unmarshal([]byte(tt.mod), &mod))
			findings := checkGoMod(mod)
			if tt.want == "" {
				assert.Empty(t, findings)
				return
			}
			require.Len(t, findings, 1)
			assert.Contains(t, findings[0], tt.want)
		})
	}
}
