// Package wireguard writes an [overlay.Topology] to the Linux kernel as a WireGuard network: one device per node, with
// a peer for each other node. Packets between pods of different nodes are encrypted or dropped.
//
// Start with [New]. Like each backend it provides targets for an engine, and does not run by itself:
//
//	ranges := []netip.Prefix{netip.MustParsePrefix("10.244.0.0/16")}
//	backend, err := wireguard.New(wireguard.Config{PodRanges: ranges})
//	…
//	err = overlay.Run(ctx, source, backend, options)
//
// Each node needs the others' public keys in [overlay.Node].Data. [github.com/cnikit/cnikit/overlay/agent] publishes
// them for you; with another source, [MakeKey] returns the key in advance. [Rotate] replaces it. Read the [design] to
// learn which packets stay unencrypted.
//
// # State on the node
//
//   - device: a WireGuard device with the alias "cnikit wireguard NETWORK". Its MTU is 60 bytes less than the MTU of
//     the link with the node's address (80 over IPv6), and follows it.
//   - key: the private key, in a file with mode 0600 and on the device. It is not a part of any plan, status or error.
//   - sysctls: forwarding, for the families in use, and no strict reverse path filter on the device.
//   - addresses: the network address of each own Pod CIDR, on the device.
//   - peers: one for each node with a usable key. It may send from its Pod CIDRs and from its own addresses.
//   - routes: each Pod CIDR of another node leads to the device, with the metric 500, even if the node lacks a key.
//     The path of a peer does not count: the backend does not write direct routes.
//   - blackholes: a second route for each of these Pod CIDRs, with the metric 501, which outlasts the device. Each of
//     [Config].PodRanges has one, too.
//   - guard: the nftables table "inet cnikit_wireguard_NETWORK" drops packets for these prefixes that leave by another
//     link than the device. It also keeps packets for the node's own pods away from its gateways. It is written before
//     the device's first peer, because after a reboot the other nodes still send packets for the node's former pods.
//
// Routes and guard are independent: packets stay off the underlay if another program removes either one. All state
// stays when the program ends. [Backend.Cleanup] removes it.
//
// # The key file
//
// [Config].KeyFile has the format of "wg genkey". If it is missing, the backend writes the device's key back, or
// creates a key if there is no device. It resets loose permissions to 0600. It reports a damaged file and keeps the
// device's key. If the file has another key, the backend uses and advertises that key immediately. Cleanup removes the
// file. A running backend also removes the temporary files that a crash has left beside it, and records the public key
// in KeyFile+".used", so that [Backend.Present] recognizes a former key after a reboot.
//
// # Peers and endpoints
//
// A peer without a valid publicKey has the problem no-key or bad-key, and packets for its pods are dropped. A peer with
// an invalid listenPort has the problem no-endpoint and can only dial out. So does the younger of two nodes that share
// a public address and a port. A peer without a session that has not answered for a minute has the problem
// no-handshake, and the backend keeps dialing it.
//
// Each node publishes its publicKey, and a listenPort if that isn't 51820. If two nodes publish the same key, the
// younger one has the problem duplicate-key. An older node can thus cut off a younger one, but can't read its packets.
// The backend starts a handshake with every new peer, so a missing handshake is a fault even when pods are silent.
//
// Nodes that share a public address each need their own [Config].Port, forwarded to the same number. A node without a
// public address dials out, and its firewall only has to accept replies and the nodes of its own site. A rebooted peer
// can't dial such a node, so the path returns 15 seconds after that node next sends, or within three minutes.
//
// WireGuard replies to the source of a peer's last packet, which the backend doesn't treat as drift:
//
//   - It never writes the endpoint of a node without a public address.
//   - It keeps another port at the node's address while packets arrive at least every 35 seconds.
//   - It repairs another address once. If that address returns, as from a node with several uplinks, it stays while the
//     session lasts.
//
// WireGuard announces no changes, so Watch reads the device every two seconds plus 2 ms per peer. A starting node
// repeats its handshake for 90 seconds with each peer that is down. Removing many peers takes longer than adding them,
// because the kernel waits for each one's packets.
//
// # Kernels without WireGuard
//
// Obstacles and the target "wireguard device" return an error that matches [errors.ErrUnsupported], and blackholes and
// guard still hold. [Config].Userspace runs wireguard-go instead, which is slower. Its versions with offloads lose
// each IPv6 UDP datagram whose checksum comes out as 0, one in 65,536, because they don't send it as 0xffff.
//
// # Ownership
//
// The backend owns the device with its alias, the addresses and peers of that device, the routes with its protocol and
// one of its two metrics, and its table. Two backends in one namespace need different devices, ports, key files,
// networks and route protocols. A backend of package overlay/vxlan can run beside it, see [Config].ReceiveOnly.
//
// [design]: https://github.com/cnikit/cnikit/blob/main/docs/design/overlay.md#wireguard
package wireguard
