package pair

import (
	"context"
	"errors"
	"fmt"
	"path"
	"syscall"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/nat"
)

// rules are the nftables tables that can contain rules of an attachment.
type rules struct {
	*nat.Masquerade
	*nat.SourceMACs
}

func openRules(dir string) (*rules, error) {
	masquerade, err := nat.OpenMasquerade("")
	if err != nil {
		return nil, err
	}
	macs, err := nat.OpenSourceMACs()
	if err != nil {
		masquerade.Close()
		return nil, err
	}

	masquerade.KeepRecords(dir)
	macs.KeepRecords(dir)
	return &rules{masquerade, macs}, nil
}

// close closes both tables. After a deletion that means waiting for the kernel, unless other
// work has taken long enough in between.
func (r *rules) close() {
	r.Masquerade.Close()
	r.SourceMACs.Close()
}

func (r *rules) delete(o nat.Owner) error {
	return errors.Join(r.Masquerade.DeleteOwn(o), r.SourceMACs.DeleteOwn(o))
}

func (a *Attachment) ruleOwner() nat.Owner {
	return nat.Owner{Network: a.Owner.Network, ContainerID: a.Owner.ContainerID, IfName: a.Owner.IfName}
}

// openRules opens the tables on first use. They stay open until the command ends.
func (a *Attachment) openRules() (err error) {
	if a.rules == nil {
		a.rules, err = openRules(a.RulesDir)
	}
	return err
}

// addRules adds the configured rules: masquerading of the container's addresses, and a check of the source MAC address
// at the node's end. First it removes the rules of earlier containers with the same addresses.
func (a *Attachment) addRules(ctx context.Context) error {
	if err := a.removeStaleRules(ctx); err != nil {
		return err
	}

	masquerade := a.Masquerade && len(a.Layout.IPs) > 0
	if !masquerade && !a.CheckSource {
		return nil
	}

	if err := a.openRules(); err != nil {
		return err
	}
	owner := a.ruleOwner()

	// The lock keeps other commands from removing a table that still looks unused.
	unlock, err := a.Node.RLock(ctx)
	if err != nil {
		return err
	}
	defer unlock()

	a.Undo("remove the firewall rules", a.undoRules)
	if masquerade {
		if err := a.rules.Masquerade.Add(owner, a.Layout.Addresses()...); err != nil {
			return err
		}
	}
	if err := a.exemptSiblings(); err != nil {
		return err
	}
	if a.CheckSource {
		if err := a.rules.SourceMACs.Add(owner, a.HostName(), a.MAC); err != nil {
			return err
		}
	}

	if err := a.recordRules(); errors.Is(err, syscall.ENOSPC) {
		return err // no agent could record them either, so a firewall reload would lose them for good
	} else if err != nil {
		a.Log.Warn("the rules may not be restored after a firewall reload", "error", err)
	}
	return nil
}

// recordRules saves the rules in RulesDir, so that a node agent can restore them after a firewall reload.
func (a *Attachment) recordRules() error {
	if a.RulesDir == "" {
		return nil
	}

	host, err := a.Host.Link()
	if err != nil {
		return err
	}

	link := nat.Link{Name: host.Name, Index: host.Index}
	return errors.Join(a.rules.Masquerade.Record(a.ruleOwner(), link), a.rules.SourceMACs.Record(a.ruleOwner(), link))
}

// undoRules removes the rules of a failed ADD, and the tables that it created unless they are in use.
func (a *Attachment) undoRules(ctx context.Context, node *netif.Namespace) error {
	r, err := openRules(a.RulesDir)
	if err != nil {
		return err
	}
	defer r.close()

	if err := r.delete(a.ruleOwner()); err != nil {
		return ignoreUnsupported(err)
	}
	if !a.rules.Masquerade.Created() && !a.rules.SourceMACs.Created() {
		return nil
	}

	unlock, err := node.Lock(ctx)
	if err != nil {
		return err
	}
	defer unlock()

	if a.rules.Masquerade.Created() {
		err = r.Masquerade.RetireUnused()
	}
	if a.rules.SourceMACs.Created() {
		err = errors.Join(err, r.SourceMACs.RetireUnused())
	}
	return err
}

// CheckRulesDir refuses a relative rulesDir, which would depend on the working directory.
func CheckRulesDir(dir string) error {
	if dir == "" || path.IsAbs(dir) {
		return nil
	}
	return &cni.FieldError{
		Key: "rulesDir", Value: dir, Reason: "is not an absolute path",
		Fix: "use one such as /run/cnikit/rules, or omit it",
	}
}

// checkRules verifies the rules of an attachment of this module.
func (a *Attachment) checkRules() error {
	hasRules := a.Masquerade || a.CheckSource
	if !a.ownsPrevResult() || !hasRules {
		return nil
	}
	if err := a.openRules(); err != nil {
		return err
	}

	_, index := a.prev.Interface(a.Owner.IfName, a.netns.Path)
	if a.Masquerade {
		if err := a.rules.Masquerade.Check(a.ruleOwner(), a.prev.Addresses(index)...); err != nil {
			return err
		}
	}
	if a.CheckSource {
		return a.checkSource()
	}
	return nil
}

// checkSource verifies that the port accepts the container's current MAC address. The rule cannot
// follow a change, because a change by a later plugin looks the same as spoofing by the container.
func (a *Attachment) checkSource() error {
	_, container, err := a.Ends()
	if err != nil {
		return err
	}

	err = a.rules.SourceMACs.Check(a.ruleOwner(), a.HostName(), [6]byte(container.MAC))
	if errors.Is(err, nat.ErrOtherMAC) {
		return fmt.Errorf(`macspoofchk drops the frames of %s, whose MAC address changed to %s: %w; `+
			`request the address from this plugin (capability "mac", args.cni.mac, or MAC in CNI_ARGS), not from a later one`,
			container.Name, container.MAC, err)
	}
	return err
}

// deleteRules deletes the attachment's rules and host ports, even if the configuration no longer asks for
// them: it may have changed since the ADD. On a kernel without nftables it does nothing.
func (a *Attachment) deleteRules(ctx context.Context) error {
	missing := nat.Missing(nat.MasqueradeTable, nat.MACsTable, nat.PortsTable)
	var err error
	if !missing[nat.PortsTable] {
		err = a.deletePorts(ctx)
	}

	if a.ownsPrevResult() && !a.Masquerade && !a.CheckSource && missing[nat.MasqueradeTable] && missing[nat.MACsTable] {
		return err
	}
	return errors.Join(err, ignoreUnsupported(a.deleteOwnRules()))
}

func (a *Attachment) deleteOwnRules() error {
	if err := a.openRules(); err != nil {
		return err
	}
	if a.ownsPrevResult() {
		return a.rules.delete(a.ruleOwner())
	}
	return errors.Join(a.rules.Masquerade.Delete(a.ruleOwner()), a.rules.SourceMACs.Delete(a.ruleOwner()))
}

// collectRules deletes the rules and host ports of the network's attachments that are not in valid.
func (a *Attachment) collectRules(ctx context.Context, valid []cni.Attachment) error {
	if err := a.openRules(); err != nil {
		return ignoreUnsupported(err)
	}

	owners := make([]nat.Owner, len(valid))
	for i, v := range valid {
		owners[i] = nat.Owner{Network: a.Owner.Network, ContainerID: v.ContainerID, IfName: v.IfName}
	}

	err := errors.Join(a.rules.Masquerade.GC(a.Owner.Network, owners...),
		a.rules.SourceMACs.GC(a.Owner.Network, owners...), a.collectPorts(ctx, owners))
	return ignoreUnsupported(err)
}

// RetireRules removes the tables in which no attachment has rules. The caller holds the node's lock.
func RetireRules() error {
	r, err := openRules("")
	if err != nil {
		return ignoreUnsupported(err)
	}
	defer r.close()

	return errors.Join(ignoreUnsupported(r.Masquerade.RetireUnused()), ignoreUnsupported(r.SourceMACs.RetireUnused()))
}

func ignoreUnsupported(err error) error {
	// The kernel answers EINVAL to a message for a netfilter subsystem that it lacks.
	if errors.Is(err, errors.ErrUnsupported) || errors.Is(err, syscall.EINVAL) {
		return nil
	}
	return err
}

// Check verifies the rules and runs CHECK of the IPAM plugin, if configured.
func (a *Attachment) Check(ctx context.Context) error {
	if err := a.checkRules(); err != nil {
		return err
	}
	if err := a.notify.run(ctx, (*cni.Delegate).Check); err != nil || a.delegate == nil {
		return err
	}
	return a.delegate.Check(ctx)
}
