// Package segmentrules closes the layer 2 segments of a network, and lets only nodes send into them. Its rules match
// the link group of package segment, so they never change with segments or pods. They read no conntrack entry, because
// that would turn tracking on for the whole host.
//
// The ip, ip6, bridge and arp families each get a table with the name "cnikit_segments_" plus the network. The host's
// forward chains whose policy is drop get one rule. docs/design/overlay.md explains the rules.
package segmentrules
