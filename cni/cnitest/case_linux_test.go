package cnitest_test

import (
	"bytes"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// answering replaces the answer to a command; NETNS in it becomes CNI_NETNS.
func answering(command cni.Command, out string) cni.Handler {
	return handler{attaching(), func(inv cni.Invocation, usual []byte, err error) ([]byte, error) {
		if inv.Command != command {
			return usual, err
		}
		return []byte(strings.ReplaceAll(out, "NETNS", inv.NetNS)), nil
	}}
}

// failing makes a command fail if its configuration contains a text.
func failing(command cni.Command, text string) cni.Handler {
	return handler{attaching(), func(inv cni.Invocation, usual []byte, err error) ([]byte, error) {
		if inv.Command == command && bytes.Contains(inv.Config, []byte(text)) {
			return nil, cni.Errorf(100, "it will not")
		}
		return usual, err
	}}
}

// TestEachCheckOfACase checks that a case reports each of its observations.
func TestEachCheckOfACase(t *testing.T) {
	testenv.Kernel(t, testenv.Veth)
	const add = `{"cniVersion": "1.1.0", "interfaces": [{"name": %q, "sandbox": %q}], "ips": [{"address": "10.1.2.3/24", "interface": 0}]}`
	for _, c := range []struct {
		id      string
		profile cnitest.Profile
		h       cni.Handler
		seen    string
	}{
		{
			"results/interfaces", "", answering(cni.CommandAdd, fmt.Sprintf(add, "ghost", "")),
			"the result lists ghost, which is not on the host",
		},
		{
			"results/interfaces", "", answering(cni.CommandAdd, fmt.Sprintf(add, "ghost", "NETNS")),
			"the result lists ghost, which is not in the container",
		},
		{
			"results/sandbox", "", answering(cni.CommandAdd, fmt.Sprintf(add, "eth0", "")),
			"eth0 is in the container, and its sandbox is empty",
		},
		{
			"results/sandbox", "", answering(cni.CommandAdd, fmt.Sprintf(add, "eth0", "NETNS")),
			"eth0 is on the host, and its sandbox is",
		},
		{"results/0.4.0", "", failing(cni.CommandAdd, `"0.4.0"`), "ADD in version 0.4.0: exit status"},
		{"results/0.4.0", "", handler{failing(cni.CommandDel, `"0.4.0"`), anyVersion}, "DEL in version 0.4.0: exit status"},
		{
			"results/abbreviated", cnitest.ProfileIPAM, answering(cni.CommandAdd, `{"cniVersion": "1.1.0"}`),
			"the result has no address",
		},
		{
			"results/abbreviated", cnitest.ProfileIPAM, answering(cni.CommandAdd, fmt.Sprintf(add, "eth0", "")),
			"ips[0].interface is 0",
		},
		{
			"chaining/behind-another", "", failing(cni.CommandAdd, "prevResult"),
			"ADD with the prevResult of a plugin that created net0: exit status",
		},
		{
			"version/answer", "", answering(cni.CommandVersion, `{"cniVersion": "1.1.0"}`),
			"the answer has no supportedVersions",
		},
		{
			"version/answer", "", answering(cni.CommandVersion, `{"supportedVersions": ["1.1.0"]}`),
			"the answer has no cniVersion",
		},
		{
			"version/known",
			"", answering(cni.CommandVersion, `{"cniVersion": "1.1.0", "supportedVersions": ["1.1.0", "1.1.0"]}`),
			`supportedVersions has "1.1.0" twice`,
		},
		{"version/unsupported", "", failing(cni.CommandAdd, `.9.9"`), `ADD with cniVersion "9.9.9" fails without code 1`},
		{"gc/succeeds", "", failing(cni.CommandGC, `containerID`), "GC with the only attachment in the list: exit status"},
		{
			"ipam/distinct", cnitest.ProfileIPAM,
			answering(cni.CommandAdd, `{"cniVersion": "1.1.0", "ips": [{"address": "10.89.1.2/29"}]}`), "10.89.1.2 was given to",
		},
	} {
		t.Run(c.id+"/"+c.seen, func(t *testing.T) {
			t.Parallel()
			r, err := cnitest.Examine(t.Context(), cnitest.Target{
				Config: []byte(`{"type": "attaching", "ipam": {"subnet": "10.88.0.0/24"}}`), Handler: c.h, Profile: c.profile,
			}, cnitest.Options{Run: "^" + c.id + "$", Seed: 1})
			require.NoError(t, err)
			require.Len(t, r.Outcomes, 1)
			o := r.Outcomes[0]
			assert.Contains(t, []cnitest.Verdict{cnitest.Broken, cnitest.Warned}, o.Verdict, o.Reason)
			assert.Contains(t, o.Seen, c.seen)
		})
	}
}

// TestOneAddressForAll covers a configuration with a fixed address, which every container
// gets. Ranges in a format that the kit supports are not required.
func TestOneAddressForAll(t *testing.T) {
	testenv.NetAdmin(t)
	examine := func(config string) *cnitest.Report {
		r, err := cnitest.Examine(t.Context(),
			cnitest.Target{Config: []byte(config), Handler: attaching(), Profile: cnitest.ProfileIPAM},
			cnitest.Options{Run: "^concurrency/add$"})
		require.NoError(t, err)
		return r
	}
	r := examine(`{"type": "attaching", "pool": "10.1.2.0/24"}`)
	require.Equal(t, cnitest.Broken, r.Verdict())
	assert.Contains(t, r.Outcomes[0].Seen, "10.1.2.3 was given to ")

	r = examine(`{"type": "attaching", "ipam": {"addresses": [{"address": "10.1.2.3/24"}]}}`)
	assert.Contains(t, skipped(r, "concurrency/add"), "10.1.2.3 to all containers")
}

// TestNotLookedAtIsNotKept checks that rules without an observation are skipped: a plugin
// that refuses every call, or does nothing, does not meet them.
func TestNotLookedAtIsNotKept(t *testing.T) {
	testenv.Kernel(t, testenv.Veth)
	for name, c := range map[string]struct {
		h     cni.Handler
		cases []string
	}{
		"refuses all": {&cnitest.Scripted{}, []string{
			"protocol/container-id", "protocol/network-name", "protocol/interface-name", "faults/no-namespace",
			"faults/no-namespace-leaves-nothing",
		}},
		"does nothing": {attaching(), []string{
			"del/no-namespace-leaves-nothing", "gc/removes-stale", "add/reachable",
			"check/address-gone", "check/route-gone", "delegation/type", "results/interfaces",
		}},
		"has no address": {
			answering(cni.CommandAdd, `{"cniVersion": "1.1.0"}`), []string{"results/addresses", "add/reachable"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := examineAttaching(t, c.h, "^(protocol/result|add/creates-interface|"+strings.Join(c.cases, "|")+")$")
			r.Outcomes = slices.DeleteFunc(r.Outcomes, func(o cnitest.Outcome) bool { return !slices.Contains(c.cases, o.ID()) })
			assert.ElementsMatch(t, c.cases, verdicts(r, cnitest.Skipped), "%+v", r.Outcomes)
		})
	}
}

// TestPluginsThatAcceptOnlyASubnet checks that ranges are optional: they belong to
// host-local, not to the specification.
func TestPluginsThatAcceptOnlyASubnet(t *testing.T) {
	testenv.NetAdmin(t)
	subnet := regexp.MustCompile(`"subnet":"([0-9]+\.[0-9]+\.[0-9]+)\.0/`)
	var given atomic.Int64
	h := handler{attaching(), func(inv cni.Invocation, out []byte, err error) ([]byte, error) {
		m := subnet.FindSubmatch(inv.Config)
		switch {
		case inv.Command != cni.CommandAdd:
			return out, err
		case m == nil, bytes.Contains(inv.Config, []byte("ranges")):
			return nil, cni.Errorf(cni.CodeInvalidConfig, "there is no subnet")
		case given.Load() == 6:
			return nil, cni.Errorf(100, "the subnet is full")
		}
		return fmt.Appendf(nil, `{"cniVersion": "1.1.0", "ips": [{"address": "%s.%d/29"}]}`, m[1], given.Add(1)), nil
	}}
	r, err := cnitest.Examine(t.Context(), cnitest.Target{
		Config: []byte(`{"type": "attaching", "ipam": {"subnet": "10.88.0.0/24"}}`), Handler: h, Profile: cnitest.ProfileIPAM,
	}, cnitest.Options{Run: "^ipam/distinct$", Seed: 1})
	require.NoError(t, err)
	assert.Equal(t, []string{"ipam/distinct"}, verdicts(r, cnitest.Kept), "%v", r.Outcomes)
}

// TestSlowDelegateOfAChainedPlugin checks that a chained plugin may omit the delegate's
// values from its result.
func TestSlowDelegateOfAChainedPlugin(t *testing.T) {
	target := chainedWithDelegate(t)
	r, err := cnitest.Examine(t.Context(), target,
		cnitest.Options{Run: "^faults/delegate-slow$", Seed: 1, Timeout: time.Minute})
	require.NoError(t, err)
	assert.Equal(t, []string{"faults/delegate-slow"}, verdicts(r, cnitest.Kept), "%v", r.Outcomes)
}

// chainedWithDelegate calls the IPAM plugin of its configuration, and prints prevResult.
func chainedWithDelegate(t *testing.T) cnitest.Target {
	t.Helper()
	testenv.NetAdmin(t)
	dir := t.TempDir()
	script := `#!/bin/sh
input=$(cat)
case $CNI_COMMAND in
VERSION) echo '{"cniVersion": "1.1.0", "supportedVersions": ["1.1.0"]}' ;;
ADD)
	delegate=$(printf '%s' "$input" | sed 's/.*"ipam":{[^}]*"type":"\([^"]*\)".*/\1/')
	for dir in $(echo "$CNI_PATH" | tr : ' '); do
		[ ! -x "$dir/$delegate" ] || printf '%s' "$input" | "$dir/$delegate" >/dev/null || exit 1
	done
	printf '%s' "$input" | sed 's/.*"prevResult":\({.*}\).*"type".*/\1/' ;;
esac
`
	require.NoError(t, os.WriteFile(filepath.Join(dir, "keeping"), []byte(script), 0o755))
	return cnitest.Target{
		Config: []byte(`{"type": "keeping", "ipam": {"type": "some-ipam"}}`), Path: []string{dir},
		Profile: cnitest.ProfileChained,
	}
}

// defaultDelegate is a plugin that runs the delegate "inner" although its configuration names none, as flannel runs
// bridge. It fails if the condition REFUSE holds, and runs FALLBACK if CNI_PATH doesn't have the delegate.
const defaultDelegate = `#!/bin/sh
fail() { echo '{"cniVersion": "1.1.0", "code": 100, "msg": "'"$1"'"}'; exit 1; }
[ "$CNI_COMMAND" != VERSION ] || exec echo '{"cniVersion": "1.1.0", "supportedVersions": ["1.1.0"]}'
if REFUSE; then fail "a variable is missing"; fi
for dir in $(echo "$CNI_PATH" | tr : ' '); do
	[ ! -x "$dir/inner" ] || exec "$dir/inner"
done
FALLBACK
`

// TestDefaultDelegateNeedsPath checks that only a plugin that takes a delegate from CNI_PATH may require it.
func TestDefaultDelegateNeedsPath(t *testing.T) {
	testenv.NetAdmin(t)
	const (
		answer    = `[ "$CNI_COMMAND" != ADD ] || echo '{"cniVersion": "1.1.0"}'`
		missing   = `fail "inner is missing"`
		needsArgs = `[ -n "$CNI_CONTAINERID" ] && [ -z "$CNI_ARGS" ]`
	)
	add, del, status := "protocol/optional-variables", "del/optional-variables", "status/environment"
	all := []string{add, del, status}

	for name, c := range map[string]struct {
		profile               cnitest.Profile
		refuse, fallback      string
		kept, skipped, broken []string
	}{
		"a meta plugin":       {profile: cnitest.ProfileMeta, refuse: "false", fallback: missing, skipped: all},
		"an interface plugin": {profile: cnitest.ProfileInterface, refuse: "false", fallback: missing, skipped: all},
		"one that also requires CNI_ARGS": {
			profile: cnitest.ProfileMeta, refuse: needsArgs, fallback: missing,
			broken: []string{add, del}, skipped: []string{status},
		},
		"a built-in delegate": {profile: cnitest.ProfileMeta, refuse: "false", fallback: answer, kept: all},
		"a built-in delegate, and CNI_PATH is required": {
			profile: cnitest.ProfileMeta, refuse: `[ -z "$CNI_PATH" ]`, fallback: answer, broken: all,
		},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			outer := strings.NewReplacer("REFUSE", c.refuse, "FALLBACK", c.fallback).Replace(defaultDelegate)
			require.NoError(t, os.WriteFile(filepath.Join(dir, "outer"), []byte(outer), 0o755))
			require.NoError(t, os.WriteFile(filepath.Join(dir, "inner"), []byte("#!/bin/sh\n"+answer+"\n"), 0o755))

			r, err := cnitest.Examine(t.Context(), cnitest.Target{
				Config: []byte(`{"type": "outer"}`), Path: []string{dir}, Profile: c.profile,
				Args: cni.Args{{Key: "IgnoreUnknown", Value: "1"}},
			}, cnitest.Options{Run: "^(" + strings.Join(all, "|") + ")$", Seed: 1, Timeout: time.Minute})
			require.NoError(t, err)
			assert.ElementsMatch(t, c.kept, verdicts(r, cnitest.Kept), "%v", r.Outcomes)
			assert.ElementsMatch(t, c.skipped, verdicts(r, cnitest.Skipped), "%v", r.Outcomes)
			assert.ElementsMatch(t, c.broken, verdicts(r, cnitest.Broken), "%v", r.Outcomes)
		})
	}
}

// anyVersion converts an answer to ADD to the requested version.
func anyVersion(inv cni.Invocation, out []byte, err error) ([]byte, error) {
	if inv.Command != cni.CommandAdd || err != nil {
		return out, err
	}
	result, err := cni.ParseResult(out, "1.1.0")
	if err != nil || !bytes.Contains(inv.Config, []byte(`"0.4.0"`)) {
		return out, err
	}
	return result.Encode("0.4.0")
}

// onInterface changes the container's interface.
func onInterface(inv cni.Invocation, change func(*nl.Conn, netlink.Link) error) error {
	ns, err := netns.Open(inv.NetNS)
	if err != nil {
		return err
	}
	conn, err := nl.OpenIn(ns)
	if err != nil {
		return errors.Join(err, ns.Close())
	}
	defer conn.Close()
	link, err := conn.Link(inv.IfName)
	if err == nil {
		err = change(conn, link)
	}
	return errors.Join(err, ns.Close())
}

// aliasing sets the alias of the interface, and clears it in DEL, whoever has set it.
func aliasing() cni.Handler {
	return handler{passing(), func(inv cni.Invocation, out []byte, err error) ([]byte, error) {
		alias, changes := map[cni.Command]string{cni.CommandAdd: "hello", cni.CommandDel: ""}[inv.Command]
		if !changes || err != nil {
			return out, err
		}
		err = onInterface(inv, func(c *nl.Conn, link netlink.Link) error { return c.SetAlias(link, alias) })
		if inv.Command == cni.CommandDel {
			err = nil
		}
		return out, err
	}}
}

// TestRecycledNamespaceChanged checks that changed objects count as existing before and
// after.
func TestRecycledNamespaceChanged(t *testing.T) {
	testenv.Kernel(t, testenv.Veth)
	r := examine(t, aliasing(), cnitest.Options{Run: "^faults/recycled-namespace$"})
	require.Equal(t, cnitest.Warned, r.Outcomes[0].Verdict)
	assert.Regexp(t,
		`DEL \(.*\) changes it:\n  - container-1: link eth0 .*alias "hello".*\n  \+ container-1: link eth0 [^"]*$`,
		r.Outcomes[0].Seen)
	assert.Equal(t,
		"record the interface's MAC address (or index) at ADD, "+
			"and compare it in DEL before anything is changed or deleted; "+
			"use the address of prevResult only if it has one", r.Outcomes[0].Fix)
}

// needsRoom leaves an empty file on a full file system, and needs space in DEL.
const needsRoom = `#!/bin/sh
read -r config
dir=$(echo "$config" | sed 's/.*"dataDir":"\([^"]*\)".*/\1/')
fail() { echo '{"cniVersion": "1.0.0", "code": 5, "msg": "no space left on device"}'; exit 1; }
case $CNI_COMMAND in
VERSION) echo '{"cniVersion": "1.0.0", "supportedVersions": ["1.0.0"]}' ;;
ADD) echo there >"$dir/$CNI_CONTAINERID" || fail; echo '{"cniVersion": "1.0.0"}' ;;
DEL) echo going >"$dir/journal" || fail; rm -f "$dir/journal" "$dir/$CNI_CONTAINERID" ;;
esac
`

// TestFullAndDELFails checks that the report does not contain both a failure and a success
// of the same DEL.
func TestFullAndDELFails(t *testing.T) {
	testenv.NetAdmin(t)
	testenv.Tool(t, "sh")
	dir := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, "mine"), []byte(needsRoom), 0o755))
	r, err := cnitest.Examine(t.Context(), cnitest.Target{
		Config: []byte(`{"type": "mine", "dataDir": "{{dir}}"}`), Path: []string{dir}, Profile: cnitest.ProfileChained,
	}, cnitest.Options{Run: "^faults/state-full$"})
	require.NoError(t, err)
	require.Equal(t, cnitest.Warned, r.Outcomes[0].Verdict, r.Outcomes[0].Reason)
	assert.Contains(t, r.Outcomes[0].Seen, "DEL after a failed ADD on a full file system: exit status 1")
	assert.Contains(t, r.Outcomes[0].Seen,
		"ADD failed, DEL failed, too, and the state differs (+ left behind, - removed):\n  + ")
	assert.NotContains(t, r.Outcomes[0].Seen, "DEL succeeded")
}

// trusting refuses all invalid calls, except an ADD without CNI_CONTAINERID.
const trusting = `#!/bin/sh
read -r config
fail() { echo '{"cniVersion": "1.0.0", "code": '$1', "msg": "'$2'"}'; exit 1; }
case $config in *}) ;; *) fail 6 cut ;; esac
case $CNI_COMMAND in
VERSION) echo '{"cniVersion": "1.0.0", "supportedVersions": ["1.0.0"]}' ;;
ADD) [ "$CNI_NETNS" ] || fail 4 CNI_NETNS; [ "$CNI_IFNAME" ] || fail 4 CNI_IFNAME
	[ "$CNI_CONTAINERID" ] || WITHOUT; echo '{"cniVersion": "1.0.0"}' ;;
*) fail 4 CNI_COMMAND ;;
esac
`

// TestMissingVariableIsFoundOnce checks that a successful ADD is not also reported as a
// failure with exit status 0.
func TestMissingVariableIsFoundOnce(t *testing.T) {
	testenv.NetAdmin(t)
	testenv.Tool(t, "sh")
	for without, want := range map[string][]string{
		":": {"protocol/missing-variables"},
		`{ echo '{"cniVersion": "1.0.0", "code": 4, "msg": "no CNI_CONTAINERID"}'; exit 0; }`: {
			"protocol/exit-status", "protocol/missing-variables",
		},
	} {
		dir := t.TempDir()
		script := strings.Replace(trusting, "WITHOUT", without, 1)
		require.NoError(t, os.WriteFile(filepath.Join(dir, "trusting"), []byte(script), 0o755))
		r, err := cnitest.Examine(t.Context(), cnitest.Target{
			Config: []byte(`{"type": "trusting"}`), Path: []string{dir}, Profile: cnitest.ProfileChained,
		}, cnitest.Options{Run: "^protocol/(result|exit-status|missing-variables|unknown-command)$"})
		require.NoError(t, err)
		assert.Equal(t, want, verdicts(r, cnitest.Broken), "%+v", r.Outcomes)
		assert.Contains(t, verdicts(r, cnitest.Kept), "protocol/result")
	}
}

// TestPrefixesComeFromThePlugin checks that the prefixes in a plugin's example do not
// conflict with the kit's networks, and that a real conflict is reported.
func TestPrefixesComeFromThePlugin(t *testing.T) {
	testenv.Kernel(t, testenv.Veth)
	examine := func(dst string) *cnitest.Report {
		return examine(t, handler{passing(), func(inv cni.Invocation, out []byte, err error) ([]byte, error) {
			if inv.Command != cni.CommandAdd || err != nil {
				return out, err
			}
			return out, onInterface(inv, func(c *nl.Conn, link netlink.Link) error {
				_, to, err := net.ParseCIDR(dst)
				if err != nil {
					return err
				}
				return c.AddRoute(&netlink.Route{
					LinkIndex: link.Attrs().Index, Dst: to, Gw: net.IPv4(10, 1, 0, 1), Flags: unix.RTNH_F_ONLINK,
				})
			})
		}}, cnitest.Options{Run: "^check/changed-by-others$"})
	}
	for _, dst := range []string{
		"192.0.2.0/24", "198.51.100.0/24", "203.0.113.0/24", "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16",
	} {
		assert.Equal(t, cnitest.Kept, examine(dst).Verdict(), dst)
	}

	r := examine("198.18.2.0/24")
	require.Equal(t, cnitest.FailedToRun, r.Verdict())
	assert.Contains(t, r.Outcomes[0].Reason, "route to 198.18.2.0/24, but ADD")
}

// jealous is a bridge that refuses an address of another container, like plugins that set a
// host route to it.
const jealous = `#!/bin/sh
input=$(cat)
dir=$(printf '%s' "$input" | sed 's/.*"dataDir":"\([^"]*\)".*/\1/')
out=$(printf '%s' "$input" | BRIDGE)
status=$?
address=$(printf '%s' "$out" | sed -n 's/.*"address":"\(198[^"/]*\).*/\1/p')
case $CNI_COMMAND,$status in
ADD,0)
	if [ -n "$address" ] && [ -s "$dir/held-$address" ]; then
		echo '{"cniVersion": "1.1.0", "code": 100, "msg": "another container has '"$address"'"}'
		exit 1
	fi
	[ -z "$address" ] || echo "$CNI_CONTAINERID" >"$dir/held-$address" ;;
DEL,0)
	for file in "$dir"/held-*; do
		grep -qs "$CNI_CONTAINERID" "$file" && rm "$file"
	done ;;
esac
[ -z "$out" ] || printf '%s\n' "$out"
exit $status
`

// TestNoAddressIsGivenTwice checks that the kit's own delegate does not cause findings, and
// does not hide any.
func TestNoAddressIsGivenTwice(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	testenv.Kernel(t, testenv.Bridge, testenv.Veth)
	target := brokenTarget(t, "bridge", "")
	dir := t.TempDir()
	script := strings.ReplaceAll(jealous, "BRIDGE", filepath.Join(target.Path[0], "broken-bridge"))
	require.NoError(t, os.WriteFile(filepath.Join(dir, "jealous"), []byte(script), 0o755))
	target.Path = append(target.Path, dir)
	target.Config = []byte(strings.Replace(string(target.Config), "broken-bridge", "jealous", 1))
	r, err := cnitest.Examine(t.Context(), target, cnitest.Options{
		Run: "^(delegation/|add/failure|faults/delegate-(slow|noisy)$)", Seed: 1, Parallel: true, Timeout: time.Minute,
	})
	require.NoError(t, err)
	for _, o := range r.Outcomes {
		assert.Equal(t, cnitest.Kept, o.Verdict, "%s: %s%s", o.ID(), o.Seen, o.Reason)
	}
}

// The specification permits a GC to disconnect a running container that is not in its list, so
// the case is kept, with a note.
func TestGCOfARunningContainerIsNoted(t *testing.T) {
	testenv.Kernel(t, testenv.Bridge, testenv.Veth)
	const note = "GC deletes the interface of a container that is not in the list"
	for kind, deletes := range map[string]bool{"bridge": true, "chained": false} {
		r, err := cnitest.Examine(t.Context(), brokenTarget(t, kind, ""),
			cnitest.Options{Run: "^gc/keeps-valid$", Seed: 1, Timeout: time.Minute})
		require.NoError(t, err)
		assert.Equal(t, cnitest.Kept, r.Verdict(), kind)
		assert.Equal(t, deletes, strings.Contains(strings.Join(r.Notes, "\n"), note), "%s: %v", kind, r.Notes)
	}
}
