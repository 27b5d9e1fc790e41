"""Describes the kernel's state of a node, from which tests recreate it. Run it on the node, after its agent has ended.

    python3 snapshot.py DIRECTORY

It writes kernel.sh, ruleset.txt and ruleset.netlink; see README.md. The pods' namespaces must be in /run/netns, and the
test provides eth0 and lo.
"""
import json, os, socket, struct, subprocess, sys
from shlex import quote


def run(command):
    return subprocess.run(command, shell=True, capture_output=True, text=True).stdout


def read(command):
    return json.loads(run(command) or "[]")


def addresses_and_routes(ip, skipped):
    for link in read(f"{ip} -j addr"):
        for a in link["addr_info"]:
            if link["ifname"] not in skipped and not a["local"].startswith("fe80::") or a["local"] == "fe80::1":
                flags = "".join(" " + flag for flag in ("nodad", "noprefixroute") if a.get(flag))
                yield f"{ip} addr add {a['local']}/{a['prefixlen']} dev {quote(link['ifname'])}{flags}"
    for family in ("-4", "-6"):
        for route in sorted(run(f"{ip} {family} route").splitlines(), key=lambda r: " via " in r):
            if "proto kernel" not in route:
                yield f"{ip} {family} route add " + " ".join(quote(w) for w in route.split() if w != "linkdown")
    for n in read(f"{ip} -j neigh show nud permanent"):
        yield f"{ip} neigh add {n['dst']} lladdr {n['lladdr']} dev {quote(n['dev'])} nud permanent"


def sysctls(prefix):
    """Yields the settings that differ from those of a new namespace."""
    show = "sysctl -a -r 'net.(ipv[46].conf|bridge|ipv4.ip_forward)'"
    fresh, now = (dict(line.split(" = ") for line in run(p + show).splitlines()) for p in ("unshare -n ", prefix))
    for key, value in now.items():
        words = key.split(".")
        default = ".".join(words[:3] + ["default"] + words[4:]) if len(words) == 5 else key
        if value != fresh.get(key, now[default]) and words[-1] != "mtu":
            yield f"{prefix}sysctl -qw {quote(key)}={value}"


def kernel():
    pods = {p["id"]: p["name"] for p in read("ip -j netns") if "id" in p}
    links = [l for l in read("ip -d -j link") if l["ifname"] not in ("lo", "eth0")]
    for l in sorted(links, key=lambda l: "master" in l):
        name, kind, data = l["ifname"], l["linkinfo"]["info_kind"], l["linkinfo"].get("info_data")
        add = f"ip link add {name} index {l['ifindex']} address {l['address']} mtu {l['mtu']} type {kind}"
        if kind == "vxlan":
            yield f"{add} id {data['id']} local {data['local']} dev {data['link']} dstport {data['port']} nolearning"
        elif kind == "bridge":
            yield add + "".join(f" {key} {data[key]}" for key in ("nf_call_iptables", "nf_call_ip6tables", "mcast_snooping"))
        else:
            pod = pods[l["link_netnsid"]]
            peer = read(f"ip -n {pod} -j link show type veth")[0]
            inside = quote(peer["ifname"])
            yield f"ip netns add {pod}; ip netns exec {pod} sysctl -qw net.ipv6.conf.default.accept_dad=0"
            yield f"{add} peer name {inside} index {peer['ifindex']} address {peer['address']} mtu {peer['mtu']} netns {pod}"
            yield f"ip -n {pod} link set {inside} up"
        if "master" in l:
            port = l["linkinfo"]["info_slave_data"]
            flags = "".join(f" {key} {'on' if port[key] else 'off'}" for key in ("hairpin", "learning", "flood"))
            yield f"ip link set {name} master {l['master']}; bridge link set dev {name}{flags}"
        yield f"ip link set {name} alias {quote(l.get('ifalias', ''))} group {l['group']} up"

    yield from sysctls("")
    yield from addresses_and_routes("ip", ("lo", "eth0"))
    for e in read("bridge -j fdb"):
        if "dst" in e:
            yield f"bridge fdb append {e['mac']} dev {e['ifname']} dst {e['dst']} self permanent"
        elif "sticky" in e["flags"]:
            yield f"bridge fdb replace {e['mac']} dev {e['ifname']} master static sticky"
    for pod in pods.values():
        yield from addresses_and_routes(f"ip -n {pod}", ("lo",))


def attribute(kind, value):
    return struct.pack("<HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


def attributes(data):
    while data:
        size, kind = struct.unpack("<HH", data[:4])
        yield kind, data[4:size]
        data = data[(size + 3) & ~3:]


def message(kind, flags, body):
    return struct.pack("<IHHII", 16 + len(body), kind, flags, 0, 0) + body


def dump(kind, family=0, selector=b""):
    """Yields the family and the attributes of each nftables object of a kind."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 12) as s:
        s.send(message(10 << 8 | kind + 1, 0x301, bytes([family, 0, 0, 0]) + selector))
        while True:
            data = s.recv(1 << 20)
            while data:
                size, answer = struct.unpack("<IH", data[:6])
                assert answer != 2, "the kernel refuses the dump"
                if answer == 3:
                    return
                yield data[16], list(attributes(data[20:size]))
                data = data[(size + 3) & ~3:]


def ruleset():
    """Yields a batch that creates the kernel's objects again, without their handles and reference counts."""
    TABLE, CHAIN, RULE, SET, ELEMENTS, OBJECT, FLOWTABLE = 0, 3, 6, 9, 12, 18, 22
    omitted = {TABLE: (3, 4), CHAIN: (2, 6), RULE: (3, 6), SET: (16, 19, 20), ELEMENTS: (), OBJECT: (5, 6), FLOWTABLE: (4, 5)}

    def create(kind, family, found):
        body = b"".join(attribute(k, v) for k, v in found if k not in omitted[kind])
        return message(10 << 8 | kind, 0xC01, bytes([family, 0, 0, 0]) + body)

    yield message(16, 1, b"\0\0\0\x0a")
    for kind in (TABLE, CHAIN, OBJECT, FLOWTABLE):
        yield from (create(kind, *found) for found in dump(kind))
    for number, (family, found) in enumerate(dump(SET), 1):
        yield create(SET, family, found + [(10, struct.pack(">I", number))])
        for _, elements in dump(ELEMENTS, family, b"".join(attribute(k, v) for k, v in found if k in (1, 2))):
            if dict(elements).get(3):
                yield create(ELEMENTS, family, elements)
    yield from (create(RULE, *found) for found in dump(RULE))
    yield message(17, 1, b"\0\0\0\x0a")


os.chdir(sys.argv[1])
open("kernel.sh", "w").write("\n".join(kernel()) + "\n")
open("ruleset.txt", "w").write(run("nft list ruleset"))
open("ruleset.netlink", "wb").write(b"".join(ruleset()))
