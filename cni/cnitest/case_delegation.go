package cnitest

import (
	"fmt"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni"
)

func delegationPath(p *caseEnv) {
	s := p.scriptDelegate(nil)
	got := p.tryAdd()
	if len(p.calls(s, cni.CommandAdd)) > 0 {
		return
	}

	// Move the delegate to the first directory, to tell an incomplete search from a plugin that never calls it.
	slices.Reverse(p.path[:2])
	if first := p.tryAdd(); len(p.calls(s, cni.CommandAdd)) == 0 {
		p.mayRefuse(first, "a delegate of type "+delegateType)
		p.broken("the configuration names the delegate %s, and ADD succeeds without calling it: %s", delegateType, first)
	}
	p.broken("the second directory of CNI_PATH has the delegate %s, and ADD does not call it: %s", delegateType, got)
}

// delegateCall sends the ADD request r to the plugin, and returns the first ADD that the delegate received.
func (p *caseEnv) delegateCall(s *Scripted, r *request) Call {
	p.needSuccess(p.do(r))
	calls := p.calls(s, cni.CommandAdd)
	if len(calls) == 0 {
		p.broken("ADD succeeds without calling its delegate")
	}
	return calls[0]
}

func delegationEnvironment(p *caseEnv) {
	s := p.needDelegate(nil)
	r := p.newAddRequest("CNI_ARGS=IgnoreUnknown=1;CNITEST=ab", "CNITEST_OTHER=is passed on")
	call := p.delegateCall(s, r)

	for _, entry := range p.environ(r) {
		key, want, _ := strings.Cut(entry, "=")
		if value, ok := call.Getenv(key); !ok || value != want {
			p.fault("the plugin got %s=%q, the delegate %q", key, want, value)
		}
	}
}

// delegationConfiguration checks that the delegate receives every key of the configuration, including unknown ones.
func delegationConfiguration(p *caseEnv) {
	s := p.needDelegate(nil)
	r := p.newAddRequest()
	r.config["cnitest.example/unknown"] = map[string]any{"deep": []any{"a", true, nil}}

	call := p.delegateCall(s, r)
	got, err := parseDocument(call.Stdin)
	if err != nil {
		p.broken("standard input of the delegate is not a JSON object: %s", shortened(string(call.Stdin)))
	}

	for _, key := range r.config.keys() {
		want, have := document{key: r.config[key]}.encode(), document{key: got[key]}.encode()
		if string(want) != string(have) {
			p.fault("the plugin got %s, the delegate %s", want, have)
		}
	}
}

func delegationResult(p *caseEnv) {
	p.needDelegate(nil)
	dst := netip.MustParsePrefix("203.0.113.0/24")
	p.scriptDelegate(addReplies(delegateResult(p.version, []cni.Route{{Dst: dst}}, delegateAddress)))

	a := p.attached()
	p.expectApplied(a, delegateAddress)

	covers := func(r netlink.Route) bool { return destination(r).Contains(dst.Addr()) } // a default route will do
	if !slices.ContainsFunc(p.inventory(a.ns).routes, covers) {
		p.fault("the delegate returned a route to %s, but the container has no route that covers it", dst)
	}
}

// delegationFamilies has the delegate return an IPv4 and an IPv6 address. A plugin may refuse them, but must not
// silently drop one.
func delegationFamilies(p *caseEnv) {
	p.needDelegate(nil)
	p.scriptDelegate(addReplies(delegateResult(p.version, nil, delegateAddress, delegateAddress6)))
	a := p.container()
	p.mayRefuse(p.add(a), "an IPv4 and an IPv6 address at once")
	p.needResult(a)
	p.expectApplied(a, delegateAddress, delegateAddress6)
}

// expectApplied reports addresses that are missing from the result or the interface. It ignores prefix lengths,
// because the plugin may use host routes.
func (p *caseEnv) expectApplied(a *attachment, addresses ...string) {
	there := p.inventory(a.ns).addrs[a.ifname]
	for _, address := range addresses {
		addr := netip.MustParsePrefix(address).Addr()
		if !slices.Contains(a.addresses(), addr) {
			p.fault("the delegate returned %s, but the result is %s", address, a.parsed)
		}
		if !slices.ContainsFunc(there, func(have netip.Prefix) bool { return have.Addr() == addr }) {
			p.fault("the delegate returned %s, but %s has %v", address, a.ifname, there)
		}
	}
}

func delegationStderr(p *caseEnv) {
	p.needDelegate(nil)
	for _, c := range []struct {
		ends  string
		reply Reply
	}{
		{"succeeds", Reply{Stdout: delegateResult(p.version, nil, delegateAddress), Stderr: delegateStderr}},
		{"fails", p.failureReply()},
	} {
		p.scriptDelegate(map[cni.Command]Reply{cni.CommandAdd: c.reply})
		if got := p.tryAdd(); !strings.Contains(string(got.stderr), strings.TrimSpace(delegateStderr)) {
			p.fault("the delegate %s and writes %q to standard error, but the plugin's standard error is %q",
				c.ends, delegateStderr, shortened(string(got.stderr)))
		}
	}
}

func delegationType(p *caseEnv) {
	p.needDelegate(nil)
	p.config.object("ipam")["type"] = "../delegates/" + delegateType
	p.expectFailure(fmt.Sprintf("ADD with ipam.type %q", p.config.text("ipam", "type")), p.newAddRequest())
}

// runCommand calls a command for an existing attachment.
func (p *caseEnv) runCommand(command cni.Command, a *attachment) reply {
	switch command {
	case cni.CommandGC:
		return p.gc(a)
	case cni.CommandStatus:
		return p.status()
	}
	return p.do(p.request(command, a))
}

func delegationForwards(command cni.Command) func(*caseEnv) {
	return func(p *caseEnv) {
		s := p.needDelegate(nil)
		a := p.attached()
		got := p.runCommand(command, a)

		calls := p.calls(s, command)
		if len(calls) == 0 {
			p.claimFailure(got)
			p.broken("%s: %s; %s", command, got, p.describeCalls(s))
		}
		if command == cni.CommandGC && !strings.Contains(string(calls[0].Stdin), a.id) {
			p.broken("GC of the delegate does not list the valid attachment %s: %s", a, shortened(string(calls[0].Stdin)))
		}
	}
}

func delegationDelGone(p *caseEnv) {
	s := p.needDelegate(nil)
	got := p.delGone(p.attached())
	if len(p.calls(s, cni.CommandDel)) == 0 {
		p.claimFailure(got)
		p.broken("DEL without CNI_NETNS: %s; %s", got, p.describeCalls(s))
	}
}

// delegationFails returns a case in which the delegate fails the command. The plugin must fail too, and pass on the
// delegate's message.
func delegationFails(command cni.Command) func(*caseEnv) {
	return func(p *caseEnv) {
		s := p.needDelegate(map[cni.Command]Reply{command: p.failureReply()})
		a := p.container()
		var got reply
		if command == cni.CommandAdd {
			got = p.add(a)
		} else {
			p.needAdd(a)
			got = p.runCommand(command, a)
		}

		if len(p.calls(s, command)) == 0 {
			p.claimFailure(got)
			p.blocked(fmt.Sprintf("the delegate's %s is not called", command), "delegation/"+strings.ToLower(string(command)))
		}
		switch {
		case got.exit == 0:
			p.broken("the delegate's %s fails with %q, but the plugin answers: %s", command, delegateErrorMsg, got)
		case !strings.Contains(got.errorText(), delegateErrorMsg):
			p.broken("the delegate's %s fails with %q, and the error does not contain it: %s", command, delegateErrorMsg, got)
		}
	}
}

func delegationAddErrorDel(p *caseEnv) {
	s := p.needDelegate(map[cni.Command]Reply{cni.CommandAdd: p.failureReply()})
	if got := p.add(p.container()); got.exit == 0 {
		p.blocked("needs an ADD that fails when its delegate fails", "delegation/add-error")
	}
	if len(p.calls(s, cni.CommandDel)) == 0 {
		p.broken("the delegate's ADD failed; %s", p.describeCalls(s))
	}
}

// scriptLateFailure installs a delegate that returns routes that cannot all be added: two off-link gateways for one
// destination, and a destination with host bits set, which the kernel refuses.
func (p *caseEnv) scriptLateFailure() *Scripted {
	route := func(dst, gw string) cni.Route {
		return cni.Route{Dst: netip.MustParsePrefix(dst), GW: netip.MustParseAddr(gw)}
	}
	routes := []cni.Route{
		route("203.0.113.0/24", "192.0.2.99"), route("203.0.113.0/24", "192.0.2.98"), route("203.0.113.7/24", "198.18.0.1"),
	}
	return p.scriptDelegate(addReplies(delegateResult(p.version, routes, "198.18.0.6/24")))
}

// failLate runs ADD after scriptLateFailure. The case is skipped if ADD succeeds.
func (p *caseEnv) failLate(a *attachment) reply {
	got := p.add(a)
	if got.exit == 0 {
		p.skip("needs an ADD that fails after calling its delegate, but it succeeds even with routes that the kernel rejects")
	}
	return got
}

func delegationUndo(p *caseEnv) {
	p.needDelegate(nil)
	s := p.scriptLateFailure()
	got := p.failLate(p.container())

	if len(p.calls(s, cni.CommandAdd)) == 0 {
		p.skip("needs an ADD that calls its delegate before it fails: %s", got)
	}
	if len(p.calls(s, cni.CommandDel)) == 0 {
		p.broken("the delegate returned an address, then ADD failed (%s); %s", got, p.describeCalls(s))
	}
}

// delegateType is the type of the scripted delegate. It is not built into any plugin.
const delegateType = "cnitest-delegate"

// These are the addresses and errors of the scripted delegate.
const (
	trialAddress     = "198.18.0.4/24" // for the container that tests whether the delegate is called
	delegateAddress  = "198.18.0.5/24"
	delegateAddress6 = "2001:2::5/64"
	delegateErrorMsg = "scripted trouble"
	delegateStderr   = "words of the delegate\n"
)

// needDelegate is like scriptDelegate, but skips the case if the plugin does not call the delegate.
func (p *caseEnv) needDelegate(replies map[cni.Command]Reply) *Scripted {
	s := p.scriptDelegate(addReplies(delegateResult(p.version, nil, trialAddress)))
	if got := p.tryAdd(); len(p.calls(s, cni.CommandAdd)) == 0 {
		p.mayRefuse(got, "a delegate of type "+delegateType)
		if p.target.Profile == ProfileChained {
			p.skip("ADD does not call the delegate that the configuration names")
		}
		p.blocked("needs an ADD that calls the delegate that the configuration names", "delegation/search-path")
	}
	return p.scriptDelegate(replies)
}

// scriptDelegate replaces the configured delegates by a new scripted delegate, in the second directory of CNI_PATH.
func (p *caseEnv) scriptDelegate(replies map[cni.Command]Reply) *Scripted {
	if _, err := os.Stat("/bin/sh"); err != nil {
		p.skip("needs a shell for the scripted delegate: %v", err)
	}

	s := &Scripted{Replies: addReplies(delegateResult(p.version, nil, delegateAddress))}
	maps.Copy(s.Replies, replies)
	dir := p.directory("delegates")
	p.must(os.RemoveAll(filepath.Join(dir, "."+delegateType+".scripted")))
	p.must(s.Install(dir, delegateType))

	p.path = append([]string{p.directory("empty"), dir}, p.target.Path...)
	for _, object := range delegations(p.config, p.target.Profile) {
		object["type"] = delegateType
	}
	return s
}

// delegations returns the objects that name a delegate: ipam, and for a meta plugin all objects with a type,
// except the top one.
func delegations(config document, profile Profile) (found []document) {
	switch ipam := config.object("ipam"); {
	case profile == ProfileMeta:
		for _, key := range config.keys() {
			found = append(found, typedObjects(config[key])...)
		}
	case profile != ProfileIPAM && ipam.text("type") != "":
		found = []document{ipam}
	}
	return found
}

// typedObjects returns the outermost objects with a type.
func typedObjects(v any) (found []document) {
	switch v := v.(type) {
	case map[string]any:
		if document(v).text("type") != "" {
			return []document{v}
		}
		for _, key := range document(v).keys() {
			found = append(found, typedObjects(v[key])...)
		}
	case []any:
		for _, entry := range v {
			found = append(found, typedObjects(entry)...)
		}
	}
	return found
}

// addReplies returns scripted replies that answer ADD with result.
func addReplies(result string) map[cni.Command]Reply {
	return map[cni.Command]Reply{cni.CommandAdd: {Stdout: result}}
}

// delegateResult returns a result with the addresses, each with the first address of its network as gateway.
func delegateResult(version string, routes []cni.Route, addresses ...string) string {
	r := cni.Result{Routes: routes}
	for _, address := range addresses {
		prefix := netip.MustParsePrefix(address)
		r.IPs = append(r.IPs, cni.IP{Address: prefix, Gateway: prefix.Masked().Addr().Next()})
	}
	encoded, _ := r.Encode(version) // each version can represent it
	return string(encoded)
}

func (p *caseEnv) failureReply() Reply {
	doc := document{"cniVersion": p.version, "code": 123, "msg": delegateErrorMsg}
	return Reply{Stdout: string(doc.encode()), Exit: 1, Stderr: delegateStderr}
}

func (p *caseEnv) calls(s *Scripted, command cni.Command) []Call {
	all, err := s.Calls()
	p.must(err)
	return slices.DeleteFunc(all, func(call Call) bool { return call.Command != command })
}

func (p *caseEnv) describeCalls(s *Scripted) string {
	all, err := s.Calls()
	p.must(err)
	if len(all) == 0 {
		return "the delegate was not called"
	}

	commands := make([]string, len(all))
	for i, call := range all {
		commands[i] = string(call.Command)
	}
	return "the delegate was called with " + strings.Join(commands, ", ")
}
