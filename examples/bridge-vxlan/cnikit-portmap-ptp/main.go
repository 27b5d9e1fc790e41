// Command cnikit-portmap-ptp is the CNI plugin of type "cnikit-portmap-ptp": cnikit-ptp and then
// cnikit-portmap, in one process. Under another file name it is another plugin, see package plugins.
package main

import "github.com/cnikit/cnikit/examples/bridge-vxlan/plugins"

func main() { plugins.Main() }
