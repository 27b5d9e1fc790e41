// Package segment names the links of layer 2 segments. The agent creates them, the bridge plugin attaches pods to them,
// and nftables rules match them, so all three must agree. Nodes keep these names across releases.
package segment
