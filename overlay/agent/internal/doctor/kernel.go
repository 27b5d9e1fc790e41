package doctor

import (
	"errors"
	"fmt"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/rules"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/reconcile"
)

// LinkKinds checks that the kernel supports the link kinds that pods need, and VXLAN if the backend uses it.
func (d *Doctor) LinkKinds(deviceKind string) {
	kinds := []string{"veth"}
	if d.Files.UsedBridge() != "" {
		kinds = []string{"bridge", "veth"}
	}
	if deviceKind == "vxlan" { // a backend reports other kinds as obstacles
		kinds = append(kinds, deviceKind)
	}

	var faults reconcile.Findings
	for _, kind := range kinds {
		if err := netif.CheckKind(kind); err != nil {
			faults = append(faults, reconcile.Finding{
				Code: codes.KernelUnsupported, Subject: kind, Message: fmt.Sprintf("cannot create a %s interface: %v", kind, err),
				Fix: "run modprobe " + kind + ", or install the extra modules of this kernel",
			})
		}
	}
	d.Check("kernel", "has "+strings.Join(kinds, ", "), faults...)
}

// Tunnel prints the reasons why the backend cannot work on this host.
func (d *Doctor) Tunnel(backend overlay.Description, obstacles reconcile.Findings) {
	d.Check("tunnel", availableMessage(backend), obstacles...)
}

// availableMessage names the tunnel's resources as available, or returns "" if the backend does not check them.
func availableMessage(desc overlay.Description) string {
	switch p := desc.Packets; {
	case desc.Obstacles == nil:
		return ""
	case desc.Device != "" && p.VNI != 0:
		return fmt.Sprintf("device %s, VNI %d and UDP port %d are available", desc.Device, p.VNI, p.Port)
	case desc.Device != "" && p.Port != 0:
		return fmt.Sprintf("device %s and UDP port %d are available", desc.Device, p.Port)
	}
	return "the backend can work on this host"
}

// Targets checks that the targets of a plan could be read, except for causes that are known already.
func (d *Doctor) Targets(plan reconcile.Plan, known reconcile.Findings) {
	d.Fail("state", unreadableTargets(plan, known)...)
}

// unreadableTargets returns a finding for each cause that keeps targets from being read, unless it is one of the
// known ones. Targets also read files, so only an error that says so is blamed on the kernel.
func unreadableTargets(plan reconcile.Plan, known reconcile.Findings) (found reconcile.Findings) {
	for _, t := range plan.Targets {
		for _, cause := range text.Flatten(t.Err) {
			f := text.Findings(codes.StateUnreadable, "", cause)[0]
			if slices.ContainsFunc(known, func(other reconcile.Finding) bool { return text.SameCause(f, other) }) {
				continue
			}
			known = append(known, f)

			f.Message = t.Name + " cannot be read: " + f.Message
			if f.Fix == "" && errors.Is(cause, errors.ErrUnsupported) {
				f.Fix = "load the missing module, or use a kernel that has it"
			}
			found = append(found, f)
		}
	}
	return found
}

// Rules checks that the kernel accepts the nftables rules of the agent and the plugins.
func (d *Doctor) Rules(backend *filter.Backend) {
	d.Check("kernel", "accepts the rules for masquerading and for the tunnel",
		text.Findings(codes.KernelUnsupported, "", backend.CheckKernel())...)
	// A pod network works without the tables of the plugins.
	d.Note("kernel", text.Findings(codes.KernelUnsupported, "", rules.CheckKernel())...)
}

// Sysctls checks that the planned changes of sysctls are possible. Their keys are paths below /proc/sys. It omits the
// sysctls of newLinks, which do not exist before these links do. forwards reports whether forwarding is on already.
func (d *Doctor) Sysctls(plan reconcile.Plan, newLinks []string, forwards bool) {
	var faults reconcile.Findings
	for _, t := range plan.Targets {
		for _, c := range t.Changes {
			if !strings.HasPrefix(c.Key, "net/") || strings.Count(c.Key, "/") < 2 {
				continue
			}

			forwards = true
			if c.Op == reconcile.Create && slices.Contains(newLinks, path.Base(path.Dir(c.Key))) {
				continue
			}
			if err := host.Writable(filepath.Join(d.ProcSys, c.Key)); err != nil {
				faults = append(faults, reconcile.Finding{
					Code: codes.SysctlReadOnly, Subject: c.Key, Message: fmt.Sprintf("cannot set %s: %v", c.Text, err),
					Fix: "set it on the host, or mount the host's /proc/sys/net writable in the agent's container",
				})
			}
		}
	}

	if forwards {
		d.Check("sysctls", "forwarding is on, or the agent can enable it", faults...)
	}
}
