package archtest

// row lists the allowed imports of a package besides the standard library.
// golang.org/x/sys is allowed for all except the pure ones.
type row struct {
	path  string   // relative to the module; "examples/..." covers all packages below
	own   []string // packages of this module; "public" means every public one
	third []string // third-party packages; a trailing "/..." covers all packages below
	tests []string // packages of this module that only its tests import
	pure  bool     // x/sys is not allowed either
	open  bool     // every package may import it
	why   string   // the reason for the restriction
}

// These import paths are in several rows.
const (
	cniTypes   = "github.com/containernetworking/cni/pkg/types"
	cni100     = "github.com/containernetworking/cni/pkg/types/100"
	cniVersion = "github.com/containernetworking/cni/pkg/version"
	netlink    = "github.com/vishvananda/netlink"
	netlinkAll = netlink + "/..."
	netnsLib   = "github.com/vishvananda/netns"
	fsnotify   = "github.com/fsnotify/fsnotify"
	ebpf       = "github.com/cilium/ebpf/..."
	grpc       = "google.golang.org/grpc/..."
	protobuf   = "google.golang.org/protobuf/..."
	prometheus = "github.com/prometheus/client_golang/prometheus/..."
	clientGo   = "k8s.io/client-go/..."
	apiMachine = "k8s.io/apimachinery/..."
	kubeAPI    = "k8s.io/api/..."
	criAPI     = "k8s.io/cri-api/..."
	logr       = "github.com/go-logr/logr"
	wgctrl     = "golang.zx2c4.com/wireguard/wgctrl/..."
	toml       = "github.com/BurntSushi/toml"
)

// fixtures are the internal packages that tests and kits use.
var fixtures = []string{
	"datapath/internal/crash", "datapath/internal/random", "internal/kernel/conntrack", "internal/test/guest", "internal/kernel/netns",
	"internal/kernel/nft", "internal/kernel/nl", "internal/test/testenv",
}

// remoteTests are the packages from which tests assemble plugins and agents.
var remoteTests = []string{"cni/bridge", "cni/chain", "cni/netif", "cni/ptp", "cni/remote/...", "ipam", "ipam/plugin"}

// table is the import table. It also has rows for planned packages.
var table = []row{
	{path: "internal/test/archtest", why: "it judges the tree and must not depend on it"},
	{path: "internal/tools/figures", why: "it only runs the go command and reads its output"},
	{
		path: "internal/test/packetcost", tests: []string{
			"cni", "cni/chain", "cni/cnitest", "internal/test/guest/kernels", "internal/test/guest/wire",
		}, why: "benchmarks of the whole path of a packet, which run the example's programs",
	},
	{path: "internal/kernel/netns", why: "namespaces alone: the lowest layer, without links"},
	{
		path: "internal/kernel/nlmsg", own: []string{"internal/kernel/netns"},
		why: "one framing of netlink for routes, nftables and connection tracking",
	},
	{
		path: "internal/kernel/nl", own: []string{"internal/kernel/netns", "internal/kernel/nlmsg"}, third: []string{netlinkAll},
		why: "one place to count, name and test requests to the kernel",
	},
	{
		path: "internal/kernel/nft", own: []string{"internal/kernel/netns", "internal/kernel/nlmsg"},
		why: "all our nftables tables are read, compared and written in one way; " +
			"its package comment says why without a library",
	},
	{
		path: "internal/kernel/firewall", own: []string{"internal/kernel/netns", "internal/kernel/nft", "internal/kernel/nlmsg"},
		why: "interprets the rules of other programs, which our own tables do not need",
	},
	{
		path: "internal/kernel/conntrack", own: []string{"internal/kernel/netns", "internal/kernel/nlmsg"},
		why: "tracked connections outlast the rules of every table",
	},
	{
		path: "internal/kernel/nat", own: []string{"internal/kernel/conntrack", "internal/disk", "internal/kernel/nft"},
		tests: []string{"internal/kernel/nlmsg"}, why: "plugins and the overlay translate addresses in one way, by attachment",
	},
	{
		path: "internal/test/testenv", own: []string{"internal/kernel/netns", "internal/kernel/nl"}, third: []string{netlink},
		why: "probes the requirements of a test by trying them",
	},
	{
		path: "internal/names", tests: []string{"public"}, pure: true, open: true,
		why: "open to every package: a name is accepted or refused everywhere alike",
	},
	{
		path: "internal/ordered", pure: true, open: true,
		why: "open to every package: configurations and results are handed on without loss everywhere",
	},
	{
		path: "internal/document", pure: true, open: true,
		why: "open to every package: a file is accepted, or its slip named, everywhere alike",
	},
	{path: "internal/flock", pure: true, open: true, why: "open to every package: one way to lock a file"},
	{
		path: "internal/watch", third: []string{fsnotify}, why: "directories move, and watches run out, alike for every file",
	},
	{path: "internal/disk", why: "the promise that no crash leaves half a file is made, and tested, once"},
	{
		path: "internal/kubewatch", third: []string{clientGo, apiMachine, kubeAPI, logr},
		why: "all sources for Kubernetes list, watch, resume and back off in one way; logr leads client-go's log into ours",
	},
	{
		path: "internal/test/guest", own: []string{"internal/test/guest/kernels", "internal/test/guest/wire", "internal/test/testenv"},
		why: "boots other kernels for tests",
	},
	{path: "internal/test/guest/kernels", why: "reads the kernels that scripts/kernels.sh fetched"},
	{
		path: "internal/test/guest/kerneltier", own: []string{"internal/test/guest", "internal/test/testenv"},
		why: "runs the ordinary tests of a package on another kernel",
	},
	{path: "internal/test/guest/wire", why: "the protocol between host and guest"},
	{
		path: "internal/test/guest/init", own: []string{"internal/test/guest/wire"},
		why: "the first process of a guest: small, it is loaded with each",
	},

	{
		path: "cni", third: []string{cniTypes, cni100, cniVersion}, pure: true,
		why: "a plugin is executed for each pod: it must start fast, and its author must not inherit our dependencies",
	},
	{
		path: "cni/netif", own: []string{"internal/kernel/firewall", "internal/kernel/netns", "internal/kernel/nl"}, third: []string{netlink},
		why: "interfaces are useful to programs that are not CNI plugins, so not even `cni`",
	},
	{
		path: "cni/internal/pair", own: []string{"cni", "cni/ifconfig", "cni/netif", "internal/kernel/nat"},
		tests: []string{"cni/bridge", "cni/portmap", "cni/ptp", "ipam/plugin"}, why: "the common parts of bridge and ptp",
	},
	{
		path: "cni/bridge", own: []string{"cni", "cni/internal/pair", "cni/netif", "internal/kernel/nl"},
		why: "a plugin is composition; its kernel operations are in `netif`, `nl` and `nat`",
	},
	{
		path: "cni/ptp", own: []string{"cni", "cni/internal/pair", "cni/netif"}, tests: []string{"cni/bridge", "ipam/plugin"},
		why: "a plugin is composition; its kernel operations are in `netif` and `nat`",
	},
	{
		path: "cni/portmap", own: []string{"cni", "cni/netif", "internal/kernel/nat"},
		why: "a plugin is composition; its kernel operations are in `nat`",
	},
	{
		path: "cni/rules", own: []string{"cni", "cni/netif", "internal/kernel/nat", "internal/kernel/netns", "internal/kernel/nft", "reconcile"},
		tests: []string{"cni/bridge", "cni/portmap", "cni/ptp", "cni/cnitest", "ipam/plugin"},
		why:   "the agent's side of the plugins' tables, apart because plugins do not link the engine",
	},
	{path: "cni/repair", own: []string{
		"cni", "cni/bridge", "cni/install", "cni/internal/pair", "cni/netif", "internal/kernel/nl",
		"ipam", "ipam/plugin", "reconcile",
	}, tests: []string{"cni/chain", "cni/cnitest", "cni/ptp"},
		why: "the agent's side of the plugins' interfaces, apart because plugins do not link the engine"},
	{
		path: "cni/loopback", own: []string{"cni", "cni/netif", "internal/kernel/netns"},
		why: "a plugin is composition; its kernel operations are in `netif`",
	},
	{
		path: "cni/ifconfig", own: []string{"cni", "cni/netif"},
		why: "the only place that turns results into interfaces, also for third-party plugins",
	},
	{
		path: "cni/state", own: []string{"cni", "internal/disk"},
		why: "apart from `cni`, so that plugins without files do not link it",
	},
	{
		path: "cni/chain", own: []string{"cni", "internal/disk", "internal/kernel/netns"},
		why: "a runtime only looks whether a namespace has ended, and links no netlink library",
	},
	{
		path: "cni/remote", own: []string{"cni", "cni/remote/internal/wire", "internal/disk"}, tests: remoteTests,
		why: "a plugin is executed for each pod, so it does not link net/http",
	},
	{
		path: "cni/remote/internal/wire", own: []string{"cni", "internal/disk"},
		why: "the requests, the directory and the queue that both sides share",
	},
	{
		path: "cni/remote/server", own: []string{"cni", "cni/remote/internal/wire", "internal/disk"}, tests: remoteTests,
		why: "the agent's side, apart because it links net/http",
	},
	{
		path: "cni/remote/internal/testagent",
		own:  []string{"cni", "cni/bridge", "cni/netif", "cni/remote/server", "ipam/plugin"},
		why:  "an agent for the tests that kill it",
	},
	{
		path: "cni/install", own: []string{"cni", "cni/chain", "internal/disk", "internal/watch", "reconcile"},
		why: "files on a host drift like routes do, so they are a target of the engine",
	},
	{
		path: "cni/fromskel", own: []string{"cni"},
		third: []string{"github.com/containernetworking/cni/pkg/skel", cniTypes, cniVersion, netnsLib},
		why:   "the only user of skel, which brings a library for namespaces",
	},
	{
		path: "cni/cnitest", own: append([]string{"cni", "cni/chain", "internal/kernel/nlmsg"}, fixtures...),
		third: []string{netlinkAll}, why: "a kit is imported by tests of other modules: it brings no assertion library",
	},
	{
		path: "cni/cnitest/cnisanity", own: append([]string{"cni", "cni/cnitest", "ipam/plugin"}, fixtures...),
		why: "the kit as a command; it includes an IPAM plugin for plugins that come without one",
	},
	{
		path:  "cni/cnitest/internal/broken",
		own:   []string{"cni", "cni/bridge", "internal/kernel/netns", "internal/kernel/nft", "internal/kernel/nl", "ipam/plugin"},
		third: []string{netlink}, why: "sound plugins with one fault each, to test the kit with",
	},

	{path: "ipam", pure: true, why: "address arithmetic must be usable, and testable, without a kernel"},
	{path: "ipam/hostlocal/internal/index", pure: true, why: "a file format and its questions: no lease depends on it"},
	{
		path: "ipam/hostlocal", own: []string{"internal/disk", "ipam", "ipam/hostlocal/internal/index"},
		why: "the store is replaceable; its format belongs to the reference plugin",
	},
	{
		path: "ipam/plugin", own: []string{"cni", "ipam", "ipam/hostlocal"},
		why: "the only place where allocation meets the protocol",
	},
	{
		path: "ipam/orphan", own: []string{"cni/netif", "internal/kernel/nl", "ipam"},
		why: "one rule for all programs that free leases without a DEL; it reads the kernel, which `ipam` must not",
	},
	{
		path: "ipam/ipamtest", own: append([]string{"ipam"}, fixtures...), third: []string{netlink},
		why: "a kit is imported by tests of other modules: it brings no assertion library",
	},

	{path: "reconcile", pure: true, why: "reconciliation must be usable, and testable, without a kernel"},
	{
		path: "reconcile/reconciletest", own: append([]string{"reconcile"}, fixtures...), third: []string{netlink},
		why: "a kit is imported by tests of other modules: it brings no assertion library",
	},

	{
		path: "overlay", own: []string{"internal/disk", "reconcile"}, tests: []string{"overlay/file"}, pure: true,
		why: "a backend contributes targets; the model itself needs neither kernel nor Kubernetes",
	},
	{
		path: "overlay/internal/tunnels", own: []string{"overlay"},
		why: "the backend and its filter must agree on the ports in use",
	},
	{
		path:  "overlay/vxlan",
		own:   []string{"internal/kernel/netns", "internal/kernel/nft", "internal/kernel/nl", "overlay", "overlay/internal/tunnels", "reconcile"},
		third: []string{netlink}, tests: []string{"overlay/filter"},
		why: "a backend per package: programs link only the backend that they use",
	},
	{
		path:  "overlay/wireguard",
		own:   []string{"internal/disk", "internal/kernel/netns", "internal/kernel/nft", "internal/kernel/nl", "overlay", "reconcile"},
		third: []string{netlink, wgctrl}, tests: []string{"overlay/file", "overlay/filter", "overlay/vxlan"},
		why: "a backend on the public seams of `overlay`; programs without encryption do not link wgctrl",
	},
	{
		path: "overlay/wireguard/metrics", own: []string{"overlay/wireguard"}, third: []string{prometheus},
		why: "programs without Prometheus do not link it",
	},
	{path: "overlay/filter", own: []string{
		"cni/netif", "internal/kernel/conntrack", "internal/kernel/firewall", "internal/kernel/nat", "internal/kernel/netns", "internal/kernel/nft",
		"internal/kernel/nl", "overlay", "overlay/internal/tunnels", "reconcile",
	}, third: []string{netlink}, tests: []string{"overlay/vxlan"},
		why: "a table of its own, for any backend without a tunnel or with one over UDP; `netif` has the marks of links"},
	{
		path:  "overlay/flowtable",
		own:   []string{"cni/netif", "internal/kernel/netns", "internal/kernel/nft", "internal/kernel/nl", "overlay", "reconcile"},
		third: []string{netlink},
		tests: []string{
			"internal/kernel/conntrack", "overlay/file", "overlay/filter", "overlay/policy", "overlay/policy/guard", "overlay/vxlan",
		},
		why: "a table of its own, for any backend and plugin; it does not depend on the rules that it lets packets skip",
	},
	{
		path: "overlay/file", own: []string{"internal/disk", "internal/watch", "overlay"},
		why: "a source per package: programs link only the source that they use",
	},
	{
		path: "overlay/kube", own: []string{"internal/kubewatch", "overlay"}, third: []string{clientGo, apiMachine, kubeAPI},
		tests: []string{"reconcile"}, why: "programs with another source do not link Kubernetes' libraries",
	},
	{
		path: "overlay/policy",
		own:  []string{"internal/kernel/conntrack", "internal/kernel/netns", "internal/kernel/nft", "internal/kernel/nl", "reconcile"},
		why:  "a table of its own, usable with any backend; the compiler needs neither kernel nor Kubernetes",
	},
	{
		path: "overlay/policy/guard", own: []string{"internal/kernel/nat", "internal/kernel/nft"},
		why: "apart from `overlay/policy`, because a plugin uses it and does not link the engine",
	},
	{
		path: "overlay/policy/kube", own: []string{"internal/kubewatch", "overlay/policy"},
		third: []string{clientGo, apiMachine, kubeAPI},
		why:   "programs with another source of policies do not link Kubernetes' libraries",
	},
	{
		path: "overlay/metrics", own: []string{"overlay", "reconcile"}, third: []string{prometheus},
		why: "programs without Prometheus do not link it",
	},
	{
		path: "overlay/overlaytest", own: append([]string{"cni/cnitest", "overlay", "reconcile"}, fixtures...),
		third: []string{netlink}, tests: []string{"overlay/file", "overlay/vxlan"},
		why: "a kit is imported by tests of other modules: it brings no assertion library",
	},
	{path: "overlay/agent", own: []string{
		"cni", "cni/bridge", "cni/install", "cni/netif", "cni/portmap", "cni/remote/server", "cni/repair", "cni/rules",
		"ipam", "ipam/hostlocal", "ipam/plugin",
		"overlay", "overlay/agent/internal/...", "overlay/file", "overlay/filter", "reconcile",
	}, tests: []string{"overlay/vxlan"},
		why: "the whole agent; Kubernetes, eBPF, gRPC and Prometheus enter only through the features below it"},
	{
		path: "overlay/agent/cri", own: []string{"overlay/agent", "overlay/agent/internal/..."},
		third: []string{criAPI, grpc}, why: "programs that do not ask the runtime do not link gRPC",
	},
	{path: "overlay/agent/extensions", own: []string{
		"cni", "cni/netif", "cni/remote/server", "datapath", "datapath/attach", "datapath/extension", "overlay",
		"overlay/agent", "overlay/agent/internal/...",
	}, third: []string{ebpf},
		why: "programs without extensions do not link eBPF; the assembly adds Kubernetes and Prometheus"},
	{path: "overlay/agent/flowtables", own: []string{
		"overlay", "overlay/agent", "overlay/agent/internal/host", "overlay/flowtable", "reconcile",
	}, why: "a program chooses whether packets may skip the rules of the host"},
	{
		path:  "overlay/agent/kube",
		own:   []string{"cni", "overlay", "overlay/agent", "overlay/agent/internal/...", "overlay/kube"},
		third: []string{clientGo, kubeAPI}, why: "programs with another source do not link Kubernetes' libraries",
	},
	{path: "overlay/agent/policies", own: []string{
		"cni", "cni/netif", "cni/remote", "cni/remote/server", "overlay", "overlay/agent", "overlay/agent/internal/...",
		"overlay/agent/kube", "overlay/policy", "overlay/policy/guard", "overlay/policy/kube",
	}, third: []string{clientGo, apiMachine, kubeAPI}, why: "programs without policies do not link their compiler"},
	{path: "overlay/agent/internal/manifest", own: []string{"overlay/policy", "overlay/policy/kube"},
		third: []string{apiMachine, kubeAPI}, why: "only the command explain reads the objects of a cluster from files"},
	{
		path: "overlay/agent/prometheus", own: []string{"overlay", "overlay/agent", "overlay/metrics"},
		tests: []string{"overlay/vxlan"}, why: "programs without Prometheus do not link it",
	},
	{
		path: "overlay/agent/internal/cli", own: []string{"cni", "overlay/agent/internal/text"},
		why: "commands, flags and help do not know the agent",
	},
	{path: "overlay/agent/internal/conflist", own: []string{
		"cni", "cni/chain", "cni/install", "cni/loopback", "cni/portmap", "ipam", "ipam/hostlocal", "ipam/plugin",
		"overlay/agent/internal/cli", "overlay/agent/internal/host", "overlay/agent/internal/text", "reconcile",
	}, why: "conflist and executables, for the agent and for the command install"},
	{path: "overlay/agent/internal/doctor", own: []string{
		"cni/netif", "overlay", "overlay/agent/internal/conflist", "overlay/agent/internal/flannel",
		"overlay/agent/internal/host", "overlay/agent/internal/probe", "overlay/agent/internal/text", "reconcile",
	}, why: "the checks of a host that do not need an engine"},
	{path: "overlay/agent/internal/flannel", own: []string{
		"cni/bridge", "cni/install", "cni/netif", "internal/kernel/nft", "internal/kernel/nl", "ipam", "ipam/hostlocal", "overlay",
		"overlay/agent/internal/conflist", "overlay/agent/internal/host",
	}, third: []string{netlink}, why: "the state of flannel on a node, for the agent, check and uninstall"},
	{path: "overlay/agent/internal/gc", own: []string{
		"cni", "cni/chain", "cni/netif", "ipam", "ipam/hostlocal", "ipam/orphan", "ipam/plugin", "overlay/agent/internal/cli",
		"overlay/agent/internal/conflist", "overlay/agent/internal/host", "overlay/agent/internal/text",
	}, why: "forgotten attachments, for the agent and for the command gc"},
	{
		path: "overlay/agent/internal/host", own: []string{"cni/install", "cni/netif"}, third: []string{toml},
		tests: []string{"overlay/agent/internal/text"},
		why:   "reads the node; only the agent links a parser for the configuration of runtimes",
	},
	{
		path: "overlay/agent/internal/probe", own: []string{"overlay"}, why: "pings, for the agent and for the command check",
	},
	{path: "overlay/agent/internal/status", own: []string{
		"cni/install", "overlay", "overlay/agent/internal/host", "overlay/agent/internal/text", "overlay/agent/internal/web",
		"overlay/file", "reconcile",
	}, why: "readiness is decided from facts, in one place"},
	{path: "overlay/agent/internal/text", why: "every line is escaped in one way"},
	{
		path: "overlay/agent/internal/underlay",
		own:  []string{"cni", "cni/install", "cni/netif", "overlay", "overlay/agent/internal/cli"},
		why:  "the host's networks, for the planner",
	},
	{
		path: "overlay/agent/internal/web", own: []string{"overlay/agent/internal/host"}, why: "listening, without the pages",
	},

	{
		path: "datapath", own: []string{"datapath/internal/naming"}, third: []string{ebpf},
		why: "plans programs; text in, text out",
	},
	{path: "datapath/internal/naming", why: "names in stored generations: the builder makes them, and attach parses them"},
	{
		path: "datapath/internal/mapstate", third: []string{ebpf},
		why: "one rule for a changed map, for attach and extension",
	},
	{path: "datapath/attach", own: []string{
		"datapath", "datapath/internal/mapstate", "datapath/internal/naming", "internal/kernel/netns", "internal/kernel/nl",
	}, third: []string{ebpf, netlink}, why: "the part that touches the kernel"},
	{path: "datapath/extension", own: []string{
		"datapath", "datapath/attach", "datapath/extension/internal/wire", "datapath/internal/mapstate",
		"datapath/internal/naming", "internal/kernel/netns", "internal/kernel/nl",
	}, third: []string{ebpf, grpc, protobuf}, why: "programs without third-party extensions do not link gRPC"},
	{
		path: "datapath/extension/internal/wire", third: []string{grpc, protobuf},
		why: "the messages are a contract with Cilium, not an API",
	},
	{
		path: "datapath/extension/extensiontest",
		own: append([]string{"datapath", "datapath/attach", "datapath/extension", "datapath/extension/internal/wire"},
			fixtures...),
		third: []string{ebpf, grpc, protobuf},
		why:   "a kit is imported by tests of other modules: it brings no assertion library",
	},
	{
		path: "datapath/extension/metrics", own: []string{"datapath/extension", "datapath/metrics"},
		third: []string{prometheus}, why: "programs without Prometheus do not link it",
	},
	{
		path: "datapath/extension/kube", own: []string{"datapath/extension", "internal/kubewatch"},
		third: []string{clientGo, apiMachine, kubeAPI}, why: "extensions named by a CRD",
	},
	{
		path: "datapath/metrics", own: []string{"datapath", "datapath/attach"}, third: []string{ebpf, prometheus},
		why: "programs without Prometheus do not link it",
	},
	{
		path: "datapath/internal/crash",
		why:  "the tests of attachments and extensions interrupt a process at the same system calls",
	},
	{
		path: "datapath/internal/random", third: []string{ebpf},
		why: "programs for the dispatcher's own tests, and for users who took them from datapathtest",
	},
	{
		path: "datapath/datapathtest", own: append([]string{"datapath"}, fixtures...), third: []string{netlink, ebpf},
		why: "a kit is imported by tests of other modules: it brings no assertion library",
	},

	{path: "examples/lab", own: []string{"examples/bridge-vxlan/lab"}, why: "the former import path of cnikit-lab"},
	{
		path: "examples/...", own: []string{"public"},
		why: "an example that needs an internal package shows a gap in the API, and so does its test",
	},
	{
		path: "examples/order-hooks", own: []string{"public"}, third: []string{ebpf},
		why: "hooks are values of the library that loads them",
	},
	{
		path: "examples/count-and-drop", own: []string{"public", "examples/internal/wire"},
		third: []string{ebpf}, why: "like order-hooks",
	},
	{
		path: "examples/trace-verdicts", own: []string{"public", "examples/internal/wire"},
		third: []string{ebpf}, why: "like order-hooks",
	},
	{
		path: "examples/redirect-packets", own: []string{"public", "examples/internal/wire"},
		third: []string{ebpf}, why: "like order-hooks",
	},
	{
		path: "examples/datapath-extension", own: []string{"public", "examples/internal/wire"},
		third: []string{ebpf}, why: "like order-hooks",
	},
	{
		path: "examples/internal/wire", own: []string{"public"}, third: []string{ebpf},
		why: "the veth pairs of these examples",
	},
	{
		path: "examples/bandwidth/...", own: []string{"public", "examples/bandwidth/shaper"}, third: []string{netlink, ebpf},
		why: "`netif` does not wrap queueing disciplines; a test attaches eBPF programs beside them",
	},
	{
		path: "examples/block-ipam", own: []string{"public"}, third: []string{clientGo, apiMachine},
		why: "it claims blocks in the Kubernetes API",
	},
	{
		path: "examples/custom-backend/...", own: []string{"public", "examples/custom-backend/gateways"},
		third: []string{netlink}, why: "a reader's backend configures the kernel with a library of its choice",
	},
	{
		path: "examples/custom-agent", own: []string{"public", "examples/custom-backend/gateways"},
		why: "it reuses the backend of the other example",
	},
	{
		path: "examples/bridge-vxlan/nodeagent", own: []string{"public"},
		third: []string{ebpf, grpc, criAPI, clientGo, apiMachine, kubeAPI},
		why:   "an assembly of `overlay/agent`, and the command cleanup; its tests play the runtime",
	},
	{
		path: "examples/bridge-vxlan/...", own: []string{"public", "examples/bandwidth/shaper", "examples/bridge-vxlan/..."},
		third: []string{ebpf}, why: "its programs share packages, which others may import, too",
	},
}

// forTests has the imports that _test.go files may use in addition to the row of their
// package; they may also import the test kits and the package under test. Of this module's
// packages, tests of examples may only import the packages of their row.
var forTests = row{
	own: fixtures,
	third: []string{
		"github.com/stretchr/testify/...",
		"github.com/containernetworking/cni/...", // the peers: skel, libcni, invoke
		netlink,                                  // types and constants; calls are internal/kernel/nl's
		fsnotify,                                 // the library with which containerd watches its files
	},
}
