package cnitest

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

func protocolResult(p *probe) {
	got := p.expected(p.add(p.container()))
	switch {
	case !got.succeeded():
		p.wanting(got)
		if !got.late {
			p.onAnother("renamed", (*probe).withoutUplink)
		}
		p.broken("ADD: %s", got)
	case got.document() == nil:
		p.broken("standard output of ADD is not a single JSON object: %s", got)
	}
}

// withoutUplink tries ADD on a node whose uplink has a name that containers do not use.
func (p *probe) withoutUplink() {
	p.can(p.node.withConn(func(c *nl.Conn) error {
		link := veth(uplink, "")
		if err := c.SetDown(link); err != nil {
			return err
		}
		return c.SetName(link, "uplink0")
	}))
	if p.add(p.container()).succeeded() {
		p.note("ADD fails because the node has an interface %[1]s, too: make the container's in the container, "+
			"or under another name first. "+
			"To examine the rest, rename the node's: -setup 'ip link set %[1]s down; "+
			"ip link set %[1]s name uplink0' (Target.Setup)", uplink)
	}
}

// mistake is a call that every plugin must refuse, and its answer.
type mistake struct {
	what   string
	unread bool // the plugin cannot read the configuration
	got    reply
}

// mistakes makes such calls.
func (p *probe) mistakes() []mistake {
	garbage := p.fresh()
	garbage.stdin = []byte(`{"cniVersion": "`)
	return []mistake{
		{"CNI_COMMAND=BOGUS", false, p.do(p.fresh("CNI_COMMAND=BOGUS"))},
		{"ADD with half a JSON object on standard input", true, p.do(garbage)},
		{"ADD without CNI_CONTAINERID", false, p.do(p.fresh("CNI_CONTAINERID"))},
		{"ADD with a plain file as CNI_NETNS", false, p.do(p.fresh("CNI_NETNS=" + p.file("no-namespace", "")))},
	}
}

// errors returns the answers to mistakes that have an error object. If there are none, the
// case is skipped.
func (p *probe) errors() []mistake {
	reported := slices.DeleteFunc(p.mistakes(), func(m mistake) bool {
		_, _, ok := m.got.failure()
		return !ok || m.got.exit == 0
	})
	if len(reported) == 0 {
		p.skip("needs a call that fails with an error object; see protocol/error")
	}
	return reported
}

func protocolExit(p *probe) {
	for i, m := range p.mistakes() {
		_, _, reported := m.got.failure()
		switch {
		case m.got.exit != 0,
			i == 2 && !reported, // missing-variables tests whether it is refused
			// some plugins do not use the namespace
			i == 3 && (p.target.Profile == ProfileIPAM || p.target.Profile == ProfileChained):
		default:
			p.fault("%s: %s", m.what, m.got)
		}
	}
}

func protocolError(p *probe) {
	failed := slices.DeleteFunc(p.mistakes(), func(m mistake) bool { return m.got.exit == 0 })
	if len(failed) == 0 {
		p.skip("needs a call that fails; see protocol/exit-status")
	}
	for _, m := range failed {
		if _, msg, ok := m.got.failure(); !ok || msg == "" {
			p.fault("%s: %s", m.what, m.got)
		}
	}
}

func protocolErrorVersion(p *probe) {
	for _, m := range p.errors() {
		if v := m.got.document().text("cniVersion"); v != p.version && !m.unread {
			p.fault("%s: the configuration has cniVersion %q, the error %q: %s", m.what, p.version, v, m.got)
		}
	}
}

func protocolErrorCode(p *probe) {
	for _, m := range p.errors() {
		code, _, _ := m.got.failure()
		if defined := code >= 1 && code <= 7 || code == 11 || code == 50 || code == 51 || code >= 100; !defined {
			p.fault("%s: code %d: %s", m.what, code, m.got)
		}
	}
}

func protocolUndecodable(p *probe) {
	for _, input := range []string{`{"cniVersion": "`, "", "[1, 2]"} {
		r := p.fresh()
		r.stdin = []byte(input)
		got := p.do(r)
		if code, _, ok := got.failure(); got.exit == 0 || !ok || code != 6 {
			p.fault("ADD with %q on standard input: %s", input, got)
		}
	}
}

func protocolUnknownCommand(p *probe) {
	p.refusal("CNI_COMMAND=BOGUS", "CNI_COMMAND", p.do(p.fresh("CNI_COMMAND=BOGUS")))
}

func protocolNoCommand(p *probe) {
	p.refusal("without CNI_COMMAND", "CNI_COMMAND", p.do(p.fresh("CNI_COMMAND")))
}

// refusal reports an answer without code 4 or without the name of the variable.
func (p *probe) refusal(what, variable string, got reply) {
	code, _, ok := got.failure()
	switch {
	case got.exit == 0:
		p.fault("%s: is not refused: %s", what, got)
	case !ok || code != 4:
		p.fault("%s: the error has no code 4: %s", what, got)
	case !strings.Contains(got.complaint(), variable):
		p.fault("%s: the error does not name %s: %s", what, variable, got)
	}
}

func protocolMissing(p *probe) {
	for _, variable := range []string{"CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME"} {
		p.refusal("ADD without "+variable, variable, p.do(p.fresh(variable)))
	}
}

func protocolContainerID(p *probe) {
	p.attached()
	for _, id := range []string{"../victim", "-starts-with-a-dash", "has space", "semi;colon"} {
		p.refuses(fmt.Sprintf("ADD with CNI_CONTAINERID=%q", id), p.fresh("CNI_CONTAINERID="+id))
	}
}

func protocolNetworkName(p *probe) {
	p.attached()
	for _, name := range []string{"../victim", "has space", ""} {
		r := p.fresh()
		r.config["name"] = name
		p.refuses(fmt.Sprintf("ADD with the network name %q", name), r)
	}
}

func protocolInterfaceName(p *probe) {
	p.attached()
	for _, name := range []string{"sixteen-bytes-ab", "a/b", "..", "white space", "a:b"} {
		p.refuses(fmt.Sprintf("ADD with CNI_IFNAME=%q", name), p.fresh("CNI_IFNAME="+name))
	}
}

func protocolArguments(p *probe) {
	p.attached()
	for _, args := range []string{
		"IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME=web-0;K8S_POD_INFRA_CONTAINER_ID=0123;K8S_POD_UID=0-1-2",
		"K8S_POD_NAME=web-0;IgnoreUnknown=1",
	} {
		p.serves(fmt.Sprintf("ADD with CNI_ARGS=%q", args), p.fresh("CNI_ARGS="+args))
	}
}

func protocolOptional(p *probe) {
	p.attached()
	for _, variable := range []string{"CNI_ARGS", "CNI_PATH"} {
		p.serves("ADD without "+variable, p.fresh(variable))
	}
}

func protocolUnknownKeys(p *probe) {
	p.attached()
	for _, added := range []string{
		`"cni.dev/cnitest": {"a": []}`, `"runtimeConfig": {"cnitest.example/capability": true}`,
		`"args": {"cnitest.example": {"a": "b"}}`,
	} {
		r := p.fresh()
		more, err := parseDocument([]byte("{" + added + "}"))
		p.can(err)
		maps.Copy(r.config, more)
		p.serves("ADD with "+added, r)
	}
}

func versionAnswers(p *probe) {
	got := p.do(p.versionRequest(p.version))
	d := got.document()
	switch {
	case !got.succeeded():
		p.broken("VERSION: %s", got)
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

func versionEchoes(p *probe) {
	for _, v := range p.versions {
		got := p.do(p.versionRequest(v))
		if !got.succeeded() || got.document() == nil {
			p.skip("VERSION does not answer; see version/answer")
		}
		if answer := got.document().text("cniVersion"); answer != v {
			p.fault("VERSION with cniVersion %q answers cniVersion %q", v, answer)
		}
	}
}

func versionEnvironment(p *probe) {
	p.needed(p.do(p.versionRequest(p.version)))
	r := p.versionRequest(p.version)
	r.env = map[string]string{"CNI_COMMAND": "VERSION"}
	if got := p.do(r); !got.succeeded() || len(got.versions()) == 0 {
		p.broken("VERSION with CNI_COMMAND alone: %s", got)
	}
}

func versionUnsupported(p *probe) {
	for _, v := range []string{"9.9.9", "0.0.1"} {
		r := p.fresh()
		r.config["cniVersion"] = v
		got := p.do(r)
		code, _, ok := got.failure()
		switch {
		case got.succeeded():
			p.fault("ADD with cniVersion %q: %s", v, got)
		case !ok || code != 1:
			p.fault("ADD with cniVersion %q fails without code 1: %s", v, got)
		}
	}
}

func versionsKnown(p *probe) {
	listed := p.do(p.versionRequest(p.version)).versions()
	if len(listed) == 0 {
		p.skip("VERSION lists no versions; see version/answer")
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
