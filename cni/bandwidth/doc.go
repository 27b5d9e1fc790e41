// Package bandwidth is the chained CNI plugin that limits a container's traffic in both directions. Pass [Handler] to
// [cni.Main], and add the plugin to a conflist after the one that creates the interface:
//
//	{"type": "bandwidth", "capabilities": {"bandwidth": true}}
//
// It takes the keys of the reference plugin bandwidth: ingressRate and egressRate in bits per second, ingressBurst and
// egressBurst in bits. Ingress is the traffic to the container. Without these keys it takes runtimeConfig.bandwidth,
// which runtimes fill from the annotations kubernetes.io/ingress-bandwidth and kubernetes.io/egress-bandwidth.
//
// The default burst is the traffic of 100 ms, and at least 72 KiB. It also replaces the bursts of 256 MiB to 4 GiB that
// runtimes send for an annotation, which would pass at full speed before the limit begins.
//
// All objects are on the node, where the container cannot change them. Ingress waits in a token bucket on the node's
// end of the veth or netkit pair. A filter redirects egress to an ifb device with a second bucket. That filter comes
// last in a clsact qdisc that it shares with other programs, so their filters and TCX programs see each packet once.
// A program that returns a final verdict there, such as TC_ACT_OK, also exempts the packet from the egress limit.
//
// A node can switch from the reference plugin while containers run: CHECK accepts its limits, and DEL deletes its
// device.
package bandwidth
