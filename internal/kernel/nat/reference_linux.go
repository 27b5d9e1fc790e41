package nat

import (
	"crypto/sha512"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// The reference plugins also translate addresses, with nftables or iptables. After a change of plugins, the plugins of
// this module delete the containers that the reference plugins attached. The remaining rules of such a container would
// redirect packets of the next container with its address or port.

const referencePortsChain = "CNI-HOSTPORT-DNAT"

// digest shortens names in the same way as the reference plugins.
func digest(text string, length int) string {
	sum := sha512.Sum512([]byte(text))
	return hex.EncodeToString(sum[:])[:length]
}

// deleteReferencePorts removes the portmap plugin's rules for a container.
func (t *table) deleteReferencePorts(o Owner) error {
	for _, family := range []byte{unix.NFPROTO_IPV4, unix.NFPROTO_IPV6} {
		own := func(r nft.Rule) bool { return r.Comment == o.ContainerID }
		if err := t.deleteForeign(family, "cni_hostport", "", own); err != nil {
			return err
		}
	}

	return t.deleteIPTablesChain(referencePortsChain, "CNI-DN-"+digest(o.Network+o.ContainerID, 21))
}

// deleteReferenceMasquerade removes the bridge and ptp plugins' rules for a container.
func (t *table) deleteReferenceMasquerade(o Owner) error {
	mark := digest(o.Network, 16) + "-" + digest(o.IfName+":"+o.ContainerID, 16)
	own := func(r nft.Rule) bool { return strings.HasPrefix(r.Comment, mark) }
	if err := t.deleteForeign(unix.NFPROTO_INET, "cni_plugins_masquerade", "masq_checks", own); err != nil {
		return err
	}

	return t.deleteIPTablesChain("POSTROUTING", "CNI-"+digest(o.Network+o.ContainerID, 24))
}

// deleteReferenceMACs removes the bridge plugin's macspoofchk rules for a container.
func (t *table) deleteReferenceMACs(o Owner) error {
	chain := "cni-br-iface-" + o.ContainerID + "-" + o.IfName
	if len(chain+"-mac") >= unix.NFT_CHAIN_MAXNAMELEN { // cannot exist, and the kernel refuses to look for it
		return nil
	}

	return t.deleteForeign(unix.NFPROTO_BRIDGE, "nat",
		"PREROUTING", func(r nft.Rule) bool { return r.JumpsTo(chain) }, chain, chain+"-mac")
}

// deleteIPTablesChain removes a chain of the nat table, and the rules of another chain that jump to it.
func (t *table) deleteIPTablesChain(from, chain string) error {
	own := func(r nft.Rule) bool { return r.JumpsTo(chain) }
	for _, f := range ruleset.Families() {
		there, err := t.Conn.Beside(f.Proto, "nat").HasChain(chain)
		if err == nil && there {
			err = t.deleteForeign(f.Proto, "nat", from, own, chain)
		}
		if err == nil {
			err = deleteLegacyChain(f.IPTables, chain)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// legacyWait is how long to wait for the xtables lock, in seconds. The caller may hold the node's lock,
// which every ADD needs.
const legacyWait = "30"

// deleteLegacyChain removes a chain and the jumps to it from iptables-legacy. It runs the iptables commands, because
// only they implement the format of the kernel's tables.
func deleteLegacyChain(tool, chain string) error {
	tool, rules, err := legacyRules(tool, chain)
	if err != nil || rules == "" {
		return err
	}

	commands := []string{"*nat\n"}
	for rule := range strings.Lines(rules) {
		if rest, ok := strings.CutPrefix(rule, "-A "); ok && strings.HasSuffix(rule, " -j "+chain+"\n") {
			commands = append(commands, "-D "+rest)
		}
	}

	restore := exec.Command(tool+"-restore", "-w", legacyWait, "--noflush")
	restore.Stdin = strings.NewReader(strings.Join(commands, "") + "-F " + chain + "\n-X " + chain + "\nCOMMIT\n")
	if out, err := restore.CombinedOutput(); err != nil {
		return fmt.Errorf("remove chain %s with %s-restore: %w: %s", chain, tool, err, out)
	}
	return nil
}

// legacyRules returns the iptables-legacy command and the rules of its nat table, if that table has the chain.
func legacyRules(tool, chain string) (_, rules string, _ error) {
	tables, err := os.ReadFile("/proc/thread-self/net/" + strings.TrimSuffix(tool, "tables") + "_tables_names")
	if err != nil || !strings.Contains(string(tables), "nat\n") {
		return "", "", nil // there is no legacy nat table
	}

	if _, err := exec.LookPath(tool + "-legacy"); err == nil {
		tool += "-legacy"
	}
	saved, err := exec.Command(tool+"-save", "-t", "nat").Output() // does not wait for the lock of iptables
	if !strings.Contains(string(saved), "\n:"+chain+" ") {
		return "", "", nil // the chain does not exist; without the tool, the reference plugins cannot have created it
	}
	if err != nil {
		return "", "", fmt.Errorf("read chain %s with %s-save: %w", chain, tool, err)
	}
	return tool, string(saved), nil
}

// BesideReference reports whether the reference plugin may have IPv4 mappings, which need route_localnet, too.
func (p *PortMap) BesideReference() bool {
	byNftables, tableErr := p.Conn.Beside(unix.NFPROTO_IPV4, "cni_hostport").Exists()
	byIptables, chainErr := p.Conn.Beside(unix.NFPROTO_IPV4, "nat").HasChain(referencePortsChain)
	_, byLegacy, legacyErr := legacyRules(ruleset.Families()[ipv4].IPTables, referencePortsChain)
	return byNftables || byIptables || byLegacy != "" || errors.Join(tableErr, chainErr, legacyErr) != nil
}

// deleteForeign deletes the selected rules from a chain of another program's table ("" means all chains), and then
// whole chains.
func (t *table) deleteForeign(family byte, name, chain string, own func(nft.Rule) bool, chains ...string) error {
	other := t.Conn.Beside(family, name)
	return ruleset.Change(other, func(b *nft.Batch) error {
		rules, err := other.Rules(chain)
		if err != nil {
			return err
		}
		for _, r := range rules {
			if own(r) {
				b.DeleteRule(r)
			}
		}

		for _, name := range chains {
			there, err := other.HasChain(name) // a parallel DEL may have removed it
			if err != nil {
				return err
			}
			if there {
				b.DeleteChain(name)
			}
		}
		return nil
	})
}
