// Command cnikit-loopback is the CNI plugin that brings up lo in a pod. The agent installs it as
// "loopback". Under another file name it is another plugin, see package plugins.
package main

import "github.com/cnikit/cnikit/examples/bridge-vxlan/plugins"

func main() { plugins.Main() }
