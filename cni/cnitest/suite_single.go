package cnitest

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// A network with [Target.Single] has one device, so the cases use one attachment after the other. They are skipped
// only if they are about two at once.

// afterDelCase reports a device that serves only one ADD.
const afterDelCase = "add/after-del"

// apart runs a part of a case that adds a container which the rest does not need. With Single, the part gets a new node
// with a device of its own.
func (p *caseEnv) apart(part func(q *caseEnv)) {
	if !p.target.Single {
		part(p)
		return
	}
	p.onNewNode(fmt.Sprint(p.dirCounter.Add(1)), part)
}

// needUsualAdd ends the case unless an ordinary ADD works.
func (p *caseEnv) needUsualAdd() { p.apart(func(q *caseEnv) { q.attached() }) }

// bystander attaches a container, so that shared objects such as a bridge or a lock file exist before a case takes its
// baseline. With Single it is deleted again, but can still stand in the list of a GC.
func (p *caseEnv) bystander() *attachment {
	p.needReuse()
	a := p.attached()
	p.makeRoom(a)
	return a
}

// makeRoom deletes an attachment if the next one needs its device.
func (p *caseEnv) makeRoom(a *attachment) {
	if !p.target.Single {
		return
	}

	p.needSuccess(p.del(a))
	for _, plugin := range slices.Backward(p.net.plugins[:p.net.index]) { // one of them may hold the device
		p.do(p.deriveRequest(plugin, cni.CommandDel, a))
	}
}

// needReuse skips the case if the network's device does not serve another ADD after a DEL.
func (p *caseEnv) needReuse() {
	if p.target.Single {
		p.skipIfReported(abort{reason: "needs a device that serves another ADD after DEL"}, afterDelCase)
	}
}

// freeDevice must precede the calls on another node. All nodes share the plugin's own directories, where it may have
// recorded that its device is in use.
func (p *caseEnv) freeDevice() {
	if !p.target.Single {
		return
	}

	p.deleteAttachments()

	// A record that DEL has leaked is one case's finding, and must not block the others.
	files, _ := regularFiles(p.target.Dirs)
	for _, file := range files {
		if !slices.Contains(p.oldFiles, file) && p.isRecord(file) {
			_ = os.Remove(file)
		}
	}
}

// isRecord reports whether a text file names a container of this node, or its namespace.
func (p *caseEnv) isRecord(file string) bool {
	content, _ := os.ReadFile(file)
	text := file + string(content)
	return !isJournal(file, content) && slices.ContainsFunc(p.attachments, func(a *attachment) bool {
		return strings.Contains(text, a.id) || strings.Contains(text, a.netns)
	})
}

// borrowed returns the devices that ADD has moved from the node into a container, by their former names. It recognizes
// them by their index, which a link keeps, because a configuration may have only a PCI address.
func (p *caseEnv) borrowed(a *attachment) map[string]*netlink.LinkAttrs {
	found := map[string]*netlink.LinkAttrs{}
	if !p.target.Single {
		return found
	}

	inside := p.inventory(a.ns)
	for _, name := range p.devices.linksNotIn(p.inventory(p.node)) {
		for _, link := range inside.links {
			if link.Index == p.devices.links[name].Index {
				found[name] = link
			}
		}
	}
	return found
}

// returnDevices gives the node its devices back, and reports whether the container had any. A real device cannot be
// deleted: the kernel returns it from a dead namespace, and udev restores its name. The veth that stands in for it
// would be destroyed instead, along with its peer.
func (p *caseEnv) returnDevices(a *attachment) bool {
	devices := p.borrowed(a)
	for name, link := range devices {
		p.inside(a, func(c *nl.Conn) error { return c.MoveLink(veth(link.Name, ""), p.node.ns, name, 0) })
		p.returned = append(p.returned, name)
	}
	return len(devices) > 0
}

// removeInterface takes the container's interface away behind the plugin's back.
func (p *caseEnv) removeInterface(a *attachment) {
	if !p.returnDevices(a) {
		p.onInterface(a, (*nl.Conn).DelLink)
	}
}

// vacate frees the network before a container's namespace is removed, which the kernel would finish only later.
func (p *caseEnv) vacate(a *attachment) {
	hasInterface := p.target.Single && p.target.Profile != ProfileIPAM
	if hasInterface && !p.returnDevices(a) {
		p.inside(a, func(c *nl.Conn) error { return c.DelLink(veth(a.ifname, "")) })
	}
	p.occupants.forget()
}

// occupants lists the attachments of a node whose ADD is running or has succeeded, once for each ADD.
type occupants struct {
	mu    sync.Mutex
	names []string
}

// forget frees the network although no DEL has succeeded.
func (o *occupants) forget() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.names = nil
}

// trackOccupancy tracks the attachments of a network that allows only one; see [Target.Single]. Pass the reply to the
// returned function. It returns an [abort] if ADD failed while another attachment existed, which is not a fault.
func (p *caseEnv) trackOccupancy(r *request) func(reply) error {
	if !p.target.Single || r.plugin != p.target.Plugin {
		return func(reply) error { return nil }
	}

	o := &p.occupants
	command := cni.Command(r.env["CNI_COMMAND"])
	name := r.env["CNI_CONTAINERID"] + "/" + r.env["CNI_IFNAME"]

	o.mu.Lock()
	defer o.mu.Unlock()
	if command == cni.CommandAdd {
		o.names = append(o.names, name)
	}

	return func(got reply) error {
		o.mu.Lock()
		defer o.mu.Unlock()

		switch own := slices.Index(o.names, name); {
		case command == cni.CommandDel && got.succeeded():
			o.names = slices.DeleteFunc(o.names, func(n string) bool { return n == name })
		case command != cni.CommandAdd || got.succeeded() || own < 0:
		case slices.ContainsFunc(o.names, func(n string) bool { return n != name }):
			return abort{verdict: Skipped, reason: "needs a second attachment, but the network supports only one"}
		default:
			o.names = slices.Delete(o.names, own, own+1)
		}
		return nil
	}
}
