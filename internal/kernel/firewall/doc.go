// Package firewall predicts the effect of the host's firewall on packets: it interprets the rules of other programs, in
// nftables, iptables-nft and iptables-legacy.
//
// [Firewall.Evaluate] finds the rules that drop packets, at a cost that is limited on hosts with large rulesets.
// [Firewall.Admit] adds rules that override a drop policy, for external hosts only as far as the input chains accept
// them.
// [HasVirtualService] asks IPVS, which intercepts packets without any rule.
package firewall
