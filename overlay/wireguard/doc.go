// Package wireguard writes an [overlay.Topology] to the Linux kernel as a WireGuard network: one device per node, with
// a peer for each other node. Packets between pods of different nodes are encrypted or dropped.
//
// Start with [New]. Like each backend it provides targets for an engine, and does not run by itself:
//
//	backend, err := wireguard.New(wireguard.Config{})
//	…
//	err = overlay.Run(ctx, source, backend, options)
//
// Each node needs the public keys of the others in [overlay.Node].Data. Package overlay/agent publishes the values of
// [overlay.Description].Advertise; for another source, [MakeKey] returns the key in advance. [Rotate] replaces it.
// docs/design/wireguard.md says which packets are not encrypted, and who can replace a key.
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
//   - blackholes: a second route for each of these Pod CIDRs, with the metric 501, which outlasts the device.
//   - guard: the nftables table "inet cnikit_wireguard_NETWORK" drops packets for these Pod CIDRs that leave by another
//     link than the device.
//
// Routes and guard are independent: packets stay off the underlay if another program removes either one. All state
// stays when the program ends. [Backend.Cleanup] removes it.
//
// # Ownership
//
// The backend owns the device with its alias, the addresses and peers of that device, the routes with its protocol and
// one of its two metrics, and its table. Two backends in one namespace need different devices, ports, key files,
// networks and route protocols. A backend of package overlay/vxlan can run beside it, see [Config].ReceiveOnly.
package wireguard
