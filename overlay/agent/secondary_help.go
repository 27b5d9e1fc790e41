package agent

import (
	"cmp"

	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
)

// adaptToRole gives the standard commands of a secondary agent their own help, and only the flags that apply to it.
func (o *options) adaptToRole(p *cli.Program) {
	if !o.Secondary {
		return
	}

	p.About = "keeps the secondary networks of one node in sync with the list of nodes."
	for i, c := range p.Commands {
		help := secondaryHelp()[c.Name]
		p.Commands[i].About = cmp.Or(help.About, c.About)
		p.Commands[i].Text = cmp.Or(help.Text, c.Text)
		if c.Flags == nil {
			continue
		}

		p.Commands[i].Flags = func(f *cli.Flags) {
			f.Omitted = o.omittedFlags(c.Name)
			c.Flags(f)
			f.Reword(secondaryUsage())
		}
	}
}

// omittedFlags returns the flags of a command that mean nothing to a secondary agent.
func (o *options) omittedFlags(command string) []string {
	names := []string{
		"conflist", "conf-dir", "network", "bridge", "plugin", "keep-plugin", "conflist-template", "bandwidth",
		"disable-gc", "serve", "direct", "flannel", "masquerade", "keep-source", "translate-sources", "probe-interval",
		"probe-peers", "gc-networks", "exclusive", "node-condition",
	}
	if o.Backend == nil { // One that a feature sets later gets the values of Config.Filter.
		names = append(names, "source-filter", "track-tunnel", "tunnel-grace")
	}
	if command == "install" { // It has these only for the conflist.
		names = append(names, "pod-cidrs", "mtu", "status-file", "device", "data-dir")
	}
	return names
}

// secondaryUsage returns the help of the flags and their groups that mean something else in a secondary agent.
func secondaryUsage() map[string]string {
	return map[string]string{
		podsTitle:        "Networks",
		firewallTitle:    "Firewall",
		"data-dir":       "`directory` of the stored topology and the plugins' socket",
		"mtu":            "upper limit for the MTU of the networks, in `bytes` (default: derived from the underlay)",
		"accept-forward": "accept the traffic within each segment in FORWARD chains whose policy is drop",
		"hold-deletes":   "if most nodes or networks disappear at once, keep their state for this `duration`",
		"replace":        "replace files of other programs",
		"status-file":    "the agent's status `file`, under /run",
	}
}

// secondaryHelp returns the help of the commands that do something else in a secondary agent.
func secondaryHelp() map[string]cli.Command {
	return map[string]cli.Command{
		"run": {About: "keep networks and plugins in sync until stopped", Text: `
Keeps this program's networks in sync with the list of nodes, and repairs outside changes to them
and, with -bin-dir, to its plugins. It leaves the cluster's pod network alone. Attached pods keep
working when the agent stops. If its source is unreachable, it starts from -cache-file.

The JSON status file says whether pods can be attached ("ready"), why not ("reason"), and what the
agent cannot repair ("warnings"; "findings" adds the codes). It never affects the Node's readiness.`},
		"install": {About: "install the plugins once", Text: `
Atomically copies this program's plugins to the runtime's plugin directory, skipping identical
files. A file that belongs to another program is kept and reported as an error.`},
		"uninstall": {Text: `
Removes this program's interfaces, rules and files, and last its plugins. It is safe to repeat,
and leaves the cluster's pod network alone. Nothing is removed while the agent runs or pods are
attached to its networks, because the runtime needs the plugins to delete them.`},
		"status": {Text: `
Prints this agent's readiness and faults, a table of nodes, and the tables of its features. If the
agent does not answer, it prints the status file and fails. "degraded" means that it is ready but
/readyz/strict fails: it has not reached its sources yet, or some new pods cannot start.`},
		"check": {Text: `
Checks permissions, kernel, nodes, the runtime's plugin directory, the needs of this program's
features, and the running agent. Each cause gets a line with its fix and code: FAIL breaks the
network, note may matter. It changes nothing, though the kernel may load modules.` + inheritedFlags},
		"gc": {Text: `
Runs DEL for each cached result of this program's plugins whose pod the runtime does not list. It
needs that list, as from -cri-socket. It keeps attachments that are younger than -gc-grace or
still have a network namespace, and deletes nothing in a network of which the runtime lists no pod.
It never touches the attachments of other plugins.` + inheritedFlags},
		"ready": {About: "exit with 0 if the agent is ready, for probes"},
	}
}
