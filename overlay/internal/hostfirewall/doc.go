// Package hostfirewall fits an overlay to the firewall of its host. [Forwarding] keeps our rules in the forward chains
// whose policy is drop, [Inspector] finds the host's rules that still stop the network's packets, and [NeedsBridge]
// tells whether those rules admit pods only by the name of their bridge.
//
// It knows the overlay only as a [Network]. internal/kernel/firewall reads and writes the rules.
package hostfirewall
