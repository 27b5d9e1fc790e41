// Command cnikit-bandwidth is the CNI plugin of type "cnikit-bandwidth": it limits the traffic of pods
// with bandwidth annotations. Under another file name it is another plugin, see package plugins.
package main

import "github.com/cnikit/cnikit/examples/bridge-vxlan/plugins"

func main() { plugins.Main() }
