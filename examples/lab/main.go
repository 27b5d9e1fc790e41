// Command lab is cnikit-lab under its former import path.
//
// Deprecated: use github.com/cnikit/cnikit/examples/bridge-vxlan/cnikit-lab.
package main

import "github.com/cnikit/cnikit/examples/bridge-vxlan/lab"

func main() { lab.Main() }
