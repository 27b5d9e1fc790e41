// Command cnikit-notices is the CNI plugin of type "cnikit-notices": chained after another project's plugin, it lets
// NetworkPolicies protect a pod from its first packet, see guard.Notices in overlay/policy/guard.
package main

import "github.com/cnikit/cnikit/examples/bridge-vxlan/plugins"

func main() { plugins.Main() }
