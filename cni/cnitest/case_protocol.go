package cnitest

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

func protocolResult(p *caseEnv) {
	a := p.container()
	if p.values.ifname == firstIfName { // nothing can be examined without the earlier plugins, so this is not a skip
		p.must(catchAbort(func() { p.prepare(a) }))
	}

	got := p.recordAnswer(p.add(a))
	switch {
	case !got.succeeded():
		p.hintPrevResult(got)
		if !got.timedOut && a.ifname == uplink {
			p.onNewNode("renamed", (*caseEnv).withoutUplink)
		}
		p.claimFailure(got)
		p.broken("ADD: %s", got)
	case got.document() == nil:
		p.broken("standard output of ADD is not a single JSON object: %s", got)
	}
}

// withoutUplink tries ADD on a node whose uplink has a name that containers do not use.
func (p *caseEnv) withoutUplink() {
	p.must(p.node.withConn(func(c *nl.Conn) error {
		link := veth(uplink, "")
		if err := c.SetDown(link); err != nil {
			return err
		}
		return c.SetName(link, "uplink0")
	}))

	if p.add(p.container()).succeeded() {
		p.note("ADD fails because the node has an interface %[1]s, too: create the container's interface in its namespace, "+
			"or under a temporary name. To test the rest, rename the node's: -setup 'ip link set %[1]s down; "+
			"ip link set %[1]s name uplink0' (Target.Setup)", uplink)
	}
}

// invalidCall is a call that every plugin must refuse, and its answer.
type invalidCall struct {
	what   string
	unread bool // the plugin cannot read the configuration
	got    reply
}

func (p *caseEnv) invalidCalls() []invalidCall {
	garbage := p.newAddRequest()
	plain := p.emptyFile("no-namespace")
	garbage.stdin = []byte(`{"cniVersion": "`)

	return []invalidCall{
		{what: "CNI_COMMAND=BOGUS", got: p.do(p.newAddRequest("CNI_COMMAND=BOGUS"))},
		{what: "ADD with half a JSON object on standard input", unread: true, got: p.do(garbage)},
		{what: "ADD without CNI_CONTAINERID", got: p.do(p.newAddRequest("CNI_CONTAINERID"))},
		{what: "ADD with a plain file as CNI_NETNS", got: p.do(p.newAddRequest("CNI_NETNS=" + plain))},
	}
}

// refusedCalls returns the invalid calls that failed with an error object. If there are none, it ends the case.
func (p *caseEnv) refusedCalls() []invalidCall {
	reported := slices.DeleteFunc(p.invalidCalls(), func(m invalidCall) bool {
		_, _, ok := m.got.failure()
		return !ok || m.got.exit == 0
	})
	if len(reported) == 0 {
		p.blocked("needs a call that fails with an error object", "protocol/exit-status", "protocol/error")
	}
	return reported
}

func protocolExit(p *caseEnv) {
	const noContainerID, plainFileNetNS = 2, 3 // indexes into invalidCalls
	mayIgnoreNetNS := p.target.Profile == ProfileIPAM || p.target.Profile == ProfileChained

	for i, m := range p.invalidCalls() {
		_, _, reported := m.got.failure()
		switch {
		case m.got.exit != 0,
			i == noContainerID && !reported, // protocol/missing-variables tests whether it is refused
			i == plainFileNetNS && mayIgnoreNetNS:
		default:
			p.fault("%s: %s", m.what, m.got)
		}
	}
}

func protocolError(p *caseEnv) {
	failed := slices.DeleteFunc(p.invalidCalls(), func(m invalidCall) bool { return m.got.exit == 0 })
	if len(failed) == 0 {
		p.blocked("needs a call that fails", "protocol/exit-status")
	}

	for _, m := range failed {
		if _, msg, ok := m.got.failure(); !ok || msg == "" {
			p.fault("%s: %s", m.what, m.got)
		}
	}
}

func protocolErrorVersion(p *caseEnv) {
	for _, m := range p.refusedCalls() {
		if v := m.got.document().text("cniVersion"); v != p.version && !m.unread {
			p.faultOrSkel(v == "", "%s: the error's cniVersion is %q instead of %q: %s", m.what, v, p.version, m.got)
		}
	}
}

func protocolErrorCode(p *caseEnv) {
	for _, m := range p.refusedCalls() {
		code, _, _ := m.got.failure()
		wellKnown := (code >= 1 && code <= 7) || code == 11 || code == 50 || code == 51
		if !wellKnown && code < 100 { // codes from 100 up are the plugin's own
			p.fault("%s: code %d: %s", m.what, code, m.got)
		}
	}
}

func protocolUndecodable(p *caseEnv) {
	for _, input := range []string{`{"cniVersion": "`, "", "[1, 2]"} {
		r := p.newAddRequest()
		r.stdin = []byte(input)
		got := p.do(r)
		if code, _, ok := got.failure(); got.exit == 0 || !ok || code != 6 { // failed to decode
			p.fault("ADD with %q on standard input: %s", input, got)
		}
	}
}

func protocolUnknownCommand(p *caseEnv) {
	p.expectRefusal("CNI_COMMAND=BOGUS", "CNI_COMMAND", p.do(p.newAddRequest("CNI_COMMAND=BOGUS")))
}

// protocolNoCommand lets the plugin describe itself if no variable is set: people and Nomad call plugins like that.
func protocolNoCommand(p *caseEnv) {
	if got := p.do(p.request("", nil).with("CNI_COMMAND", "CNI_PATH")); !got.succeeded() {
		p.expectRefusal("without any variable", "CNI_COMMAND", got)
	}

	const what = "with the other variables of ADD, and without CNI_COMMAND"
	got := p.do(p.newAddRequest("CNI_COMMAND"))
	if got.succeeded() {
		p.faultOrSkel(true /* typical */, "%s: is not refused: %s", what, got)
		return
	}
	p.expectRefusal(what, "CNI_COMMAND", got)
}

// expectRefusal reports a reply unless it is an error with code 4 (invalid environment) that names the variable.
func (p *caseEnv) expectRefusal(what, variable string, got reply) {
	code, _, ok := got.failure()
	switch {
	case got.exit == 0:
		p.fault("%s: is not refused: %s", what, got)
	case !ok || code != 4:
		p.fault("%s: the error code is not 4: %s", what, got)
	case !strings.Contains(got.errorText(), variable):
		p.fault("%s: the error does not name %s: %s", what, variable, got)
	}
}

func protocolMissing(p *caseEnv) {
	for _, variable := range []string{"CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME"} {
		p.expectRefusal("ADD without "+variable, variable, p.do(p.newAddRequest(variable)))
	}
}

func protocolContainerID(p *caseEnv) {
	p.needUsualAdd()
	for _, id := range []string{"../victim", "-starts-with-a-dash", "has space", "semi;colon"} {
		p.expectFailure(fmt.Sprintf("ADD with CNI_CONTAINERID=%q", id), p.newAddRequest("CNI_CONTAINERID="+id))
	}
}

func protocolNetworkName(p *caseEnv) {
	p.needUsualAdd()
	for _, name := range []string{"../victim", "has space", ""} {
		r := p.newAddRequest()
		r.config["name"] = name
		p.expectFailure(fmt.Sprintf("ADD with the network name %q", name), r)
	}
}

func protocolInterfaceName(p *caseEnv) {
	p.needUsualAdd()
	for _, name := range []string{"sixteen-bytes-ab", "a/b", "..", "white space", "a:b"} {
		p.expectFailure(fmt.Sprintf("ADD with CNI_IFNAME=%q", name), p.newAddRequest("CNI_IFNAME="+name))
	}
}

func protocolArguments(p *caseEnv) {
	p.needUsualAdd()
	pod := cni.Args{
		{Key: "K8S_POD_NAMESPACE", Value: "default"}, {Key: "K8S_POD_NAME", Value: "web-0"},
		{Key: "K8S_POD_INFRA_CONTAINER_ID", Value: "0123"}, {Key: "K8S_POD_UID", Value: "0-1-2"},
	}
	for i, arg := range pod { // a plugin that reads its Pod finds only the target's
		if value, ok := p.target.Args.Get(arg.Key); ok {
			pod[i].Value = value
		}
	}

	add := func(args string) {
		p.apart(func(q *caseEnv) {
			a := q.container()
			a.args, _ = cni.ParseArgs(args) // for the DEL that frees a device
			q.expectSuccess(fmt.Sprintf("ADD with CNI_ARGS=%q", args), q.request(cni.CommandAdd, a).with("CNI_ARGS="+args))
		})
	}
	add("IgnoreUnknown=1;" + pod.String())
	add(pod.String() + ";IgnoreUnknown=1")
	if len(p.faults) > 0 {
		return
	}

	p.fix = "expect K8S_POD_NAME without K8S_POD_NAMESPACE, as Podman sends it; " +
		"a container without a namespace is not a Kubernetes pod"
	add("K8S_POD_NAME=web-0;IgnoreUnknown=1")
}

func protocolOptional(p *caseEnv) {
	p.needUsualAdd()
	for _, variable := range []string{"CNI_ARGS", "CNI_PATH"} {
		p.apart(func(q *caseEnv) { q.expectOptional(variable, q.newAddRequest()) })
	}
}

func protocolUnknownKeys(p *caseEnv) {
	p.needUsualAdd()
	for _, added := range []string{
		`"cni.dev/cnitest": {"a": []}`, `"runtimeConfig": {"cnitest.example/capability": true}`,
		`"args": {"cnitest.example": {"a": "b"}}`,
	} {
		more, err := parseDocument([]byte("{" + added + "}"))
		p.must(err)

		p.apart(func(q *caseEnv) {
			r := q.newAddRequest()
			maps.Copy(r.config, more)
			q.expectSuccess("ADD with "+added, r)
		})
	}
}

func versionAnswers(p *caseEnv) {
	got := p.do(p.versionRequest(p.version))
	d := got.document()
	p.mustSucceed(got, "VERSION")

	switch {
	case d == nil:
		p.broken("VERSION did not print a single JSON object: %s", got)
	case d.text("cniVersion") == "":
		p.fault("the answer has no cniVersion: %s", got)
	}

	if len(d.list("supportedVersions")) == 0 {
		p.fault("the answer has no supportedVersions: %s", got)
	}
	for _, v := range d.list("supportedVersions") {
		if _, ok := v.(string); !ok {
			p.fault("supportedVersions has %v, which is not a string", v)
		}
	}
}

func versionEchoes(p *caseEnv) {
	for _, v := range p.versions {
		got := p.do(p.versionRequest(v))
		if !got.succeeded() || got.document() == nil {
			p.blocked(fmt.Sprintf("needs an answer to VERSION with cniVersion %q: %s", v, got), "version/answer")
		}
		if answer := got.document().text("cniVersion"); answer != v {
			p.faultOrSkel(true /* typical */, "VERSION with cniVersion %q answers cniVersion %q", v, answer)
		}
	}
}

func versionEnvironment(p *caseEnv) {
	p.needSuccess(p.do(p.versionRequest(p.version)))

	r := p.versionRequest(p.version)
	r.env = map[string]string{"CNI_COMMAND": "VERSION"}
	if got := p.do(r); !got.succeeded() || len(got.versions()) == 0 {
		p.broken("VERSION with CNI_COMMAND alone: %s", got)
	}
}

func versionUnsupported(p *caseEnv) {
	for _, v := range []string{"9.9.9", "0.0.1"} {
		r := p.newAddRequest()
		r.config["cniVersion"] = v
		got := p.do(r)
		code, _, ok := got.failure()
		switch {
		case got.succeeded():
			p.fault("ADD with cniVersion %q: %s", v, got)
		case !ok || code != 1: // incompatible version
			p.fault("ADD with cniVersion %q fails without code 1: %s", v, got)
		}
	}
}

func versionsKnown(p *caseEnv) {
	listed := p.do(p.versionRequest(p.version)).versions()
	if len(listed) == 0 {
		p.blocked("VERSION lists no versions", "version/answer")
	}

	for i, v := range listed {
		if known := cni.SupportedVersions(); !slices.Contains(known, v) {
			p.fault("supportedVersions has %q; the specification's are %s", v, strings.Join(known, ", "))
		}
		if slices.Contains(listed[:i], v) {
			p.fault("supportedVersions has %q twice", v)
		}
	}
}
