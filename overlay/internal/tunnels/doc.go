// Package tunnels records the ports and VNIs that the nodes of an overlay use while these change node by node.
// The VXLAN backend keeps a device as long as its tunnel is in use, and the filter protects the same tunnels.
package tunnels
