package cnitest

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// noNamespace is a value of CNI_NETNS that is not a namespace.
type noNamespace struct{ what, path string }

func (p *caseEnv) noNamespaces() []noNamespace {
	lost := filepath.Join(p.caseDir, "lost")
	if _, err := os.Lstat(lost); err != nil {
		p.must(os.Symlink("/proc/0/ns/net", lost))
	}
	return []noNamespace{
		{"does not exist", filepath.Join(p.caseDir, "nowhere")},
		{"is a dangling symlink", lost},
		{"is a plain file", p.emptyFile("plain")},
		{"is a directory", p.directory("directory")},
	}
}

func addWithoutNamespace(p *caseEnv) {
	p.needUsualAdd()
	for _, no := range p.noNamespaces() {
		p.expectFailure("ADD when CNI_NETNS "+no.what, p.newAddRequest("CNI_NETNS="+no.path))
	}
}

func addWithoutNamespaceLeavesNothing(p *caseEnv) {
	bystander := p.bystander()
	for _, no := range p.noNamespaces() {
		a := p.container()
		before := p.snapshot(bystander)
		if got := p.do(p.request(cni.CommandAdd, a).with("CNI_NETNS=" + no.path)); got.exit == 0 {
			p.blocked("needs an ADD that fails if CNI_NETNS "+no.what, "faults/no-namespace")
		}
		p.nothingLeft(fmt.Sprintf("after ADD failed because CNI_NETNS %s", no.what), before, a, bystander)
	}
}

// lostNamespace uses a new node for each call: the kernel removes namespaces asynchronously.
func lostNamespace(p *caseEnv) {
	for i := range p.noNamespaces() {
		p.onNewNode(fmt.Sprint("lost-", i), func(q *caseEnv) { q.loseNamespace(q.noNamespaces()[i]) })
	}
}

func (p *caseEnv) loseNamespace(no noNamespace) {
	a := p.container()
	bystander, before := p.baselineOutside(a)
	p.needAdd(a)

	r := p.request(cni.CommandDel, a).with("CNI_NETNS=" + no.path)
	p.removeNetns(a)
	_, err := os.Stat(no.path)
	missing := err != nil

	if got := p.do(r); !got.succeeded() {
		p.claimFailure(got)
		p.fault("DEL when CNI_NETNS %s: %s", no.what, got)
		p.breaksMust = missing // rule 57, and the pod can never be deleted
		return
	}
	p.nothingLeftByDEL(fmt.Sprintf("CNI_NETNS %s, and DEL succeeded", no.what), before, a, bystander)
}

func hostNamespace(p *caseEnv) {
	bystander := p.bystander()
	a := p.container()
	a.ifname = "pod0" // the host does not have this name
	before := p.snapshot(bystander)

	p.expectFailure("ADD when CNI_NETNS is the host's own namespace",
		p.request(cni.CommandAdd, a).with("CNI_NETNS="+p.node.Path()))
	p.nothingLeft("ADD with the host's own namespace", before, a, bystander)
}

func hostNamespaceDel(p *caseEnv) {
	a := p.attached() // as eth0, which is also the name of the host's uplink
	before := p.snapshot()
	got := p.do(p.request(cni.CommandDel, a).with("CNI_NETNS=" + p.node.Path()))
	p.mustNotDiffer(p.changedLines(before, uplink),
		"CNI_NETNS has become the host's own namespace; DEL (%s) changes the host", got)
}

func recycledNamespace(p *caseEnv) {
	a, other := p.attached(), p.attached()
	before := p.snapshot(other)

	r := p.request(cni.CommandDel, a)
	p.removeNetns(a)
	p.must(os.Symlink(other.ns.Path(), a.netns))

	got := p.do(r)
	p.mustNotDiffer(p.changedLines(before, other.ns.name+":", other),
		"CNI_NETNS now refers to another container's namespace; DEL (%s) changes it", got)
}

// changedLines returns the lines that contain word in the diff against an earlier state. It returns "" if they are all
// additions.
func (p *caseEnv) changedLines(before State, word string, containers ...*attachment) string {
	diff := linesWith(before.Diff(p.snapshot(containers...)), word, keepMatches)
	if !strings.Contains("\n"+diff, "\n- ") {
		return ""
	}
	return diff
}

func interfaceRemoved(p *caseEnv) {
	a := p.container()
	bystander, before := p.baselineOutside(a)
	p.needAdd(a)

	p.removeInterface(a)
	p.mustSucceed(p.del(a), "DEL after the interface %s was removed", a.ifname)
	p.nothingLeftByDEL("the interface was removed, and DEL succeeded", before, a, bystander)
}

func interfaceRenamed(p *caseEnv) {
	a := p.container()
	bystander, before := p.baseline(a)
	p.needAdd(a)

	p.onInterface(a, func(c *nl.Conn, link netlink.Link) error { // old kernels do not rename an interface that is up
		if err := c.SetDown(link); err != nil {
			return err
		}
		if err := c.SetName(link, "moved0"); err != nil {
			return err
		}
		return c.SetUp(link)
	})

	p.mustSucceed(p.del(a), "DEL after the interface %s was renamed", a.ifname)
	p.nothingLeftByDEL("the interface was renamed, and DEL succeeded", before, a, bystander, a)
}

func hostInterfacesRemoved(p *caseEnv) {
	a := p.container()
	p.prepare(a)
	before := p.inventory(p.node)
	p.needAdd(a)

	removed := p.inventory(p.node).linksNotIn(before)
	if len(removed) == 0 {
		p.skip("ADD creates no interface on the host")
	}

	for _, name := range removed {
		// The link may already be gone, deleted along with another one.
		p.must(p.node.withConn(func(c *nl.Conn) error { return c.DelLink(veth(name, "")) }))
	}

	names := strings.Join(removed, ", ")
	p.expectSuccess("DEL after "+names+" was removed from the host", p.request(cni.CommandDel, a))
	p.needReuse()
	p.expectSuccess("another ADD after "+names+" was removed from the host", p.newAddRequest())
}

// delWith attaches a container, sends DEL with another prevResult, and reports leftovers.
func (p *caseEnv) delWith(what string, previous func(a *attachment) any) {
	a := p.container()
	bystander, before := p.baseline(a)
	p.needAdd(a)

	r := p.request(cni.CommandDel, a)
	r.config["prevResult"] = previous(a)
	if got := p.do(r); !got.succeeded() {
		p.claimFailure(got)
		p.fault("DEL when prevResult %s: %s", what, got)
		p.del(a)
		return
	}
	p.nothingLeftByDEL("prevResult "+what+", and DEL succeeded", before, a, bystander, a)
}

func previousEmpty(p *caseEnv) {
	p.delWith("is an empty object", func(*attachment) any { return map[string]any{} })
	p.delWith("has a version only", func(a *attachment) any { return map[string]any{"cniVersion": a.version} })
}

func previousOtherVersion(p *caseEnv) {
	for _, version := range []string{"0.3.1", "0.4.0", "1.0.0", "1.1.0"} {
		if version == p.version {
			continue
		}
		p.delWith("is of version "+version, func(a *attachment) any {
			encoded, err := a.parsed.Encode(version)
			p.must(err)
			doc, err := parseDocument(encoded)
			p.must(err)
			return map[string]any(doc)
		})
	}
}

// previousForeign checks that DEL accepts a prevResult that later plugins have extended, and spares their interfaces.
func previousForeign(p *caseEnv) {
	a := p.attached()
	for _, n := range []*Namespace{p.node, a.ns} {
		p.must(n.withConn(func(c *nl.Conn) error { return c.AddLink(veth("foreign0", "foreign1")) }))
	}
	before := p.snapshot(a)

	r := p.request(cni.CommandDel, a)
	previous := r.config.object("prevResult")
	next := len(previous.list("interfaces"))
	previous["interfaces"] = append(previous.list("interfaces"),
		map[string]any{"name": "foreign0"}, map[string]any{"name": "foreign0", "sandbox": a.netns})
	ip := map[string]any{"address": "203.0.113.7/24", "interface": json.Number(fmt.Sprint(next + 1))}
	if a.version < "1.0.0" {
		ip["version"] = "4"
	}
	previous["ips"] = append(previous.list("ips"), ip)
	previous["routes"] = append(previous.list("routes"), map[string]any{"dst": "203.0.113.128/25"})

	got := p.do(r)
	if !got.succeeded() {
		p.claimFailure(got)
		p.fault("DEL when prevResult has additions from later plugins: %s", got)
	}
	if gone := linesWith(p.removedSince(before, a), "foreign0", keepMatches); gone != "" {
		p.fault("prevResult has an interface that a later plugin created; DEL (%s) removes it:\n%s",
			got, excerpt(gone))
	}
}

// malformedResults returns examples of a prevResult that was stored or built incorrectly.
func malformedResults() map[string]string {
	return map[string]string{
		"is a string":                       `"result"`,
		"is a list":                         `[]`,
		"has lists of null":                 `{"interfaces": [null], "ips": [null], "routes": [null], "dns": null}`,
		"has an out-of-range index":         `{"interfaces": [], "ips": [{"address": "192.0.2.1/24", "interface": 7}]}`,
		"has a negative index":              `{"interfaces": [{"name": "eth0"}], "ips": [{"address": "192.0.2.1/24", "interface": -1}]}`,
		"has values that are not addresses": `{"interfaces": [{"name": "eth0", "mac": "none"}], "ips": [{"address": "none", "gateway": "none"}]}`,
		"has values of other types":         `{"interfaces": {}, "ips": "none", "routes": 5, "dns": []}`,
		"is of an unknown version":          `{"cniVersion": "9.9.9", "interfaces": [], "ips": []}`,
	}
}

// previousNonsense sends malformed prevResults to CHECK and DEL. They may fail but not crash, and a correct DEL must
// still work afterwards.
func previousNonsense(p *caseEnv) {
	a := p.attached()
	commands := []cni.Command{cni.CommandDel}
	if a.version >= "0.4.0" && p.check(a).succeeded() {
		commands = []cni.Command{cni.CommandCheck, cni.CommandDel}
	}

	all := malformedResults()
	for _, what := range slices.Sorted(maps.Keys(all)) {
		previous, err := parseDocument([]byte(`{"prevResult": ` + all[what] + `}`))
		p.must(err)
		for _, command := range commands {
			r := p.request(command, a)
			maps.Copy(r.config, previous)
			p.expectWellFormed(fmt.Sprintf("%[2]s when prevResult %[1]s", what, command), p.do(r))
		}
	}

	if got := p.del(a); !got.succeeded() {
		p.needRepeatedDEL()
		p.fault("DEL with the right prevResult, after malformed ones: %s", got)
	}
}
