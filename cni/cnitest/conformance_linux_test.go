package cnitest_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// peer is a plugin that is examined for the record.
type peer struct {
	name  string
	pkg   string   // of the reference plugins
	needs []string // kinds of links that the kernel must have
	tool  string   // a program that it executes

	module string // of the kernel; many kernels lack it, so the plugin is examined in a guest
}

// peers returns the reference plugins, followed by the plugins of this module.
func peers() []peer {
	veth := []string{"veth"}
	return []peer{
		{name: "bridge", pkg: "main/bridge", needs: []string{"bridge", "veth"}, tool: "iptables"},
		{name: "ptp", pkg: "main/ptp", needs: veth, tool: "iptables"},
		{name: "macvlan", pkg: "main/macvlan", needs: []string{"macvlan", "veth"}},
		{name: "ipvlan", pkg: "main/ipvlan", module: "ipvlan"},
		{name: "vlan", pkg: "main/vlan", module: "8021q"},
		{name: "dummy", pkg: "main/dummy", module: "dummy"},
		{name: "tap", pkg: "main/tap"},
		{name: "host-device", pkg: "main/host-device", needs: veth},
		{name: "host-local", pkg: "ipam/host-local"},
		{name: "static", pkg: "ipam/static"},
		{name: "dhcp", pkg: "ipam/dhcp", needs: []string{"bridge", "veth"}, tool: "busybox"},
		{name: "loopback", pkg: "main/loopback"},
		{name: "portmap", pkg: "meta/portmap", needs: veth, tool: "iptables"},
		{name: "tuning", pkg: "meta/tuning", needs: veth},
		{name: "firewall", pkg: "meta/firewall", needs: veth, tool: "iptables"},
		{name: "bandwidth", pkg: "meta/bandwidth", needs: []string{"ifb", "veth"}},
		{name: "sbr", pkg: "meta/sbr", needs: veth},
		{name: "vrf", pkg: "meta/vrf", module: "vrf"},
		{name: "cnikit-bridge", needs: []string{"bridge", "veth"}},
		{name: "cnikit-ptp", needs: veth},
		{name: "cnikit-portmap", needs: veth},
		{name: "cnikit-portmap-bridge", needs: []string{"bridge", "veth"}},
		{name: "cnikit-portmap-ptp", needs: veth},
		{name: "cnikit-bandwidth", needs: []string{"ifb", "veth"}},
		{name: "cnikit-ipam"},
	}
}

// reference is the common prefix of the reference plugins' import paths.
const reference = "github.com/containernetworking/plugins/plugins/"

// peerDirs builds plugins and returns their directories: CNI_PATH.
func peerDirs(t *testing.T, list ...peer) []string {
	t.Helper()
	var pkgs []string
	own := t.TempDir()
	for _, p := range list {
		if p.pkg != "" {
			pkgs = append(pkgs, reference+p.pkg)
			continue
		}
		require.NoError(t, os.Symlink(testenv.Build(t, "../../examples/bridge-vxlan/"+p.name), filepath.Join(own, p.name)))
	}
	return []string{testenv.Peers(t, pkgs...), own}
}

// target is the plugin with its default configuration.
func (p peer) target(t *testing.T, path []string) cnitest.Target {
	t.Helper()
	if p.name == "host-device" { // it does not have a default: the operator names the device
		return cnitest.Target{
			Path: path, Setup: testenv.Tool(t, "ip") + " link add device0 type veth peer name device1", Config: []byte(
				`{"type": "host-device", "device": "device0", "ipam": {"type": "host-local", "subnet": "10.88.0.0/24", "dataDir": "{{dir}}"}}`),
		}
	}
	if p.name == "dhcp" { // it sends its requests from the container's interface
		return cnitest.Target{
			Path: path, Setup: "testdata/dhcp.sh " + filepath.Join(path[0], "dhcp") + " {{dir}}", Config: []byte(
				`{"type": "bridge", "bridge": "br0", "ipam": {"type": "dhcp", "daemonSocketPath": "{{dir}}/s"}}`),
		}
	}
	ipam := "host-local"
	if p.pkg == "" {
		ipam = "cnikit-ipam"
	}
	target, err := cnitest.KnownTarget(p.name, ipam)
	require.NoError(t, err)
	target.Path = path
	return target
}

// lacks returns the reason why the plugin cannot be examined on this machine, or "".
func (p peer) lacks() string {
	if err := cnitest.Supports(p.needs...); err != nil {
		return err.Error()
	}
	if p.tool == "" {
		return ""
	}
	if _, err := exec.LookPath(p.tool); err != nil {
		return fmt.Sprintf("it executes %s, which is not installed", p.tool)
	}
	return ""
}

// referenceVersion is the version of the reference plugins that is pinned.
func referenceVersion(t *testing.T) string {
	t.Helper()
	mod, err := os.ReadFile("../../internal/test/interop/go.mod")
	require.NoError(t, err)
	for line := range strings.Lines(string(mod)) {
		if fields := strings.Fields(line); len(fields) > 1 && fields[0]+"/plugins/" == reference {
			return fields[1]
		}
	}
	t.Fatalf("internal/test/interop/go.mod requires no %s", reference)
	return ""
}

// TestConformance examines the peers if CNIKIT_CONFORMANCE is set: "write" writes the
// record and the document, "check" compares with the record. CNIKIT_CONFORMANCE_CASES
// selects cases, and -run .../PLUGIN plugins; the rest of the record stays. The make
// target is "make conformance CASES=expression PLUGINS=expression".
func TestConformance(t *testing.T) {
	mode := os.Getenv("CNIKIT_CONFORMANCE")
	if mode == "" {
		return // TestKnownFaults has the most important cases
	}
	require.Contains(t, []string{"write", "check"}, mode, "CNIKIT_CONFORMANCE")
	testenv.NetAdmin(t)
	path := peerDirs(t, peers()...)
	old, record := readRecord(t), &conformance{}
	for _, p := range peers() { // in this order
		*record.peer(p.name) = *old.peer(p.name)
	}
	var lock sync.Mutex
	t.Run("of", func(t *testing.T) {
		for _, p := range peers() {
			t.Run(p.name, func(t *testing.T) {
				t.Parallel()
				report := p.examine(t, path)
				lock.Lock()
				defer lock.Unlock()
				record.enter(p, report, t)
			})
		}
	})
	if mode == "write" {
		record.write(t)
		return
	}
	for i, p := range record.Peers {
		p.compare(t, old.Peers[i])
	}
}

// examine examines a peer; it returns nil if the machine does not support the peer.
func (p peer) examine(t *testing.T, path []string) *cnitest.Report {
	t.Helper()
	if p.lacks() != "" {
		return nil
	}
	began := time.Now()
	examine := p.examineHere
	if p.module != "" {
		examine = p.examineInGuest
	}
	report, err := examine(t, path, os.Getenv("CNIKIT_CONFORMANCE_CASES"))
	require.NoError(t, err)
	for _, o := range report.Outcomes {
		t.Logf("%-8s %-40s %6d ms  %s%s", o.Verdict, o.ID(), o.Took.Milliseconds(), o.Seen, o.Reason)
	}
	t.Logf("%d cases in %s", len(report.Outcomes), time.Since(began).Round(time.Second))
	return report
}

func (p peer) examineHere(t *testing.T, path []string, cases string) (*cnitest.Report, error) {
	// the machine may be busy
	o := cnitest.Options{Skip: others(cases), Seed: 1, Timeout: time.Minute}
	return cnitest.Examine(t.Context(), p.target(t, path), o)
}

// others returns an expression for the cases that another does not match. Skipping them, instead of leaving them out,
// gives the rest the verdicts of a whole run.
func others(cases string) string {
	var ids []string
	for _, c := range cnitest.Cases("") {
		if !regexp.MustCompile(cases).MatchString(c.ID()) {
			ids = append(ids, regexp.QuoteMeta(c.ID()))
		}
	}
	return "^(" + strings.Join(ids, "|") + ")$"
}

// examineInGuest runs cnisanity on a kernel that has the module of the plugin.
func (p peer) examineInGuest(t *testing.T, path []string, cases string) (*cnitest.Report, error) {
	files := map[string][]byte{}
	for name, program := range map[string]string{
		"/plugins/" + p.name:  filepath.Join(path[0], p.name),
		"/plugins/host-local": filepath.Join(path[0], "host-local"),
		"/bin/sh":             testenv.Tool(t, "busybox"), // for scripted delegates; it has their commands built in
	} {
		var err error
		if files[name], err = os.ReadFile(program); err != nil {
			return nil, err
		}
	}
	result, err := guest.Run(t, guest.Options{
		Kernel: "6.12", Modules: []string{p.module, "veth", "crc32c_generic", "nf_tables"}, Files: files,
		Memory: 1024, Timeout: 45 * time.Minute,
		Program: testenv.Build(t, "./cnisanity"),
		Args: []string{
			"-plugin", "/plugins/" + p.name, "-skip", others(cases), "-seed", "1", "-timeout", "5m",
			"-json", "/out/report.json",
		},
	})
	if err != nil {
		return nil, err
	}
	require.Contains(t, result.Files, "report.json", "%s", result.Output)
	report := &cnitest.Report{}
	return report, json.Unmarshal(result.Files["report.json"], report)
}

// enter adds the outcome for a peer to the record. If this machine does not support the
// peer, the outcome from another machine stays.
func (r *conformance) enter(p peer, report *cnitest.Report, t *testing.T) {
	entry, from := r.peer(p.name), ours
	if p.pkg != "" {
		from = reference + p.pkg + " " + referenceVersion(t)
	}
	switch {
	case report != nil:
		entry.take(report, from)
	case entry.Verdicts == nil:
		entry.From, entry.Unable = from, p.lacks()
	}
}

// compare fails for each case whose verdict differs from the record, unless the verdict
// depends on timing.
func (p *recordedPeer) compare(t *testing.T, old *recordedPeer) {
	t.Helper()
	for id, verdict := range p.Verdicts {
		was := old.Verdicts[id]
		switch {
		case was == verdict:
		case p.races(id):
			t.Logf("%s %s: %s, and the record has %q; the next run may find the same", p.Plugin, id, verdict, was)
		default:
			t.Errorf("%s %s: %s, and the record has %q", p.Plugin, id, verdict, was)
		}
	}
}

// knownFault is a known fault of a reference plugin that a case must find.
type knownFault struct {
	name   string
	plugin string
	id     string // of the case
	seen   string // part of the observation in the report
}

func knownFaults() []knownFault {
	return []knownFault{
		{"GC is not forwarded to the IPAM delegate", "bridge", "delegation/gc", "the delegate was called with ADD"},
		{"so GC frees no address", "ptp", "gc/frees-addresses", "no IP addresses available"},
		{"masquerade rules are left by a DEL without namespace", "bridge", "del/masquerade", "CNI-"},
		{"CHECK fails for networks without addresses", "bridge", "check/without-addresses", "Mac doesn't match"},
		{
			"VERSION does not echo the version that was asked with", "loopback", "version/echo",
			`VERSION with cniVersion "1.0.0" answers cniVersion "1.1.0"`,
		},
		{
			"DEL is refused without CNI_PATH", "host-local", "del/optional-variables",
			"required env variables [CNI_PATH] missing",
		},
		{
			"a second ADD that fails frees the addresses of the first", "host-local", "ipam/second-add",
			"another container gets [10.89.",
		},
		{
			"the host's namespace is refused too late", "bridge", "faults/host-namespace",
			"+ node: file {{dir}}/cnitest/10.88.0.",
		},
		{"an ADD that fails leaves an address up", "bridge", "add/failure-leaves-nothing", ": addr 198.18.0."},
	}
}

// TestKnownFaults checks that the kit finds the known faults of the reference plugins.
func TestKnownFaults(t *testing.T) {
	testenv.Long(t)
	testenv.NetAdmin(t)
	path := peerDirs(t, named(t, "bridge"), named(t, "ptp"), named(t, "loopback"), named(t, "host-local"))
	for _, f := range knownFaults() {
		t.Run(f.plugin+": "+f.name, func(t *testing.T) {
			t.Parallel()
			p := named(t, f.plugin)
			testenv.Kernel(t, features(p)...)
			if p.tool != "" {
				testenv.Tool(t, p.tool)
			}
			report, err := p.examineHere(t, path, "^"+regexp.QuoteMeta(f.id)+"$")
			require.NoError(t, err)
			require.Len(t, report.Outcomes, 1)
			o := report.Outcomes[0]
			want := cnitest.Broken
			if o.Strength != cnitest.Must || o.Inherited {
				want = cnitest.Warned
			}
			require.Equal(t, want, o.Verdict, "%s%s", o.Seen, o.Reason)
			assert.Contains(t, o.Seen, f.seen)
			t.Log(strings.TrimSpace(o.Seen))
		})
	}
}

// TestNetworkForOneContainer checks that a lack of room is not a finding, and that it does not hide other faults.
func TestNetworkForOneContainer(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	cnitest.Need(t, "veth")
	want := map[string]cnitest.Verdict{
		"concurrency/add": cnitest.Skipped, "concurrency/storm": cnitest.Skipped, "add/second-interface": cnitest.Skipped,
		"protocol/arguments": cnitest.Kept, "delegation/del": cnitest.Kept, "del/repeated": cnitest.Broken,
		"del/leaves-nothing": cnitest.Kept,
	}
	p := named(t, "host-device")
	report, err := p.examineHere(t, peerDirs(t, p, named(t, "host-local")),
		"^("+strings.Join(slices.Collect(maps.Keys(want)), "|")+")$")
	require.NoError(t, err)
	require.Len(t, report.Outcomes, len(want))
	for _, o := range report.Outcomes {
		assert.Equal(t, want[o.ID()], o.Verdict, "%s: %s%s", o.ID(), o.Seen, o.Reason)
	}
}

// TestSkelIsNamed checks that the faults of skel are warnings that follow the plugin's own findings, and that the same
// faults count in a plugin that does not inherit them.
func TestSkelIsNamed(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	testenv.NetAdmin(t)
	ids := []string{
		"protocol/error-version", "protocol/no-command", "protocol/optional-variables", "version/echo",
		"del/optional-variables", "status/environment",
	}
	p := named(t, "host-local")
	r, err := cnitest.Examine(t.Context(), p.target(t, peerDirs(t, p)),
		cnitest.Options{Run: "^(gc/tag-key|" + strings.Join(ids, "|") + ")$", Strict: true, Timeout: time.Minute})
	require.NoError(t, err)
	assert.Equal(t, ids, verdicts(r, cnitest.Warned))
	assert.Equal(t, []string{"gc/tag-key"}, verdicts(r, cnitest.Broken))
	for _, o := range r.Outcomes {
		assert.Equal(t, o.Verdict == cnitest.Warned, o.Inherited, o.ID())
		assert.Equal(t, o.Inherited, strings.Contains(o.Fix, "skel"), o.ID())
	}

	r.Outcomes[len(ids)].Verdict = cnitest.Warned // as without Strict
	var text strings.Builder
	require.NoError(t, r.WriteText(&text, cnitest.TextOptions{}))
	assert.Regexp(t, "(?s)WARNED gc/tag-key.*WARNED protocol/error-version.*as far as skel does", text.String())

	r, err = cnitest.Examine(t.Context(), brokenTarget(t, "chained", "add-needs-path"),
		cnitest.Options{Run: "^protocol/optional-variables$", Timeout: time.Minute})
	require.NoError(t, err)
	assert.Equal(t, cnitest.Broken, r.Verdict())
}

// TestDaemonKeepsNamespace checks that such a daemon is not a failure of the kit.
func TestDaemonKeepsNamespace(t *testing.T) {
	t.Parallel()
	if !testenv.Everything(t) {
		return // it builds the plugin dhcp
	}
	p := named(t, "dhcp")
	cnitest.Need(t, p.needs...)
	testenv.Tool(t, p.tool)
	report, err := p.examineHere(t, peerDirs(t, p, named(t, "bridge")), "^del/no-namespace$")
	require.NoError(t, err)
	require.Len(t, report.Outcomes, 1)
	assert.Equal(t, cnitest.Skipped, report.Outcomes[0].Verdict)
	assert.Contains(t, report.Outcomes[0].Reason, "keeps it open")
}

func named(t *testing.T, plugin string) peer {
	t.Helper()
	for _, p := range peers() {
		if p.name == plugin {
			return p
		}
	}
	t.Fatalf("no peer %q", plugin)
	return peer{}
}

func features(p peer) (list []testenv.Feature) {
	for _, kind := range p.needs {
		list = append(list, testenv.Feature(kind))
	}
	return list
}
