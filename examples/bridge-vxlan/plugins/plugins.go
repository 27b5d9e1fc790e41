package plugins

import (
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bandwidth"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/loopback"
	"github.com/cnikit/cnikit/cni/portmap"
	"github.com/cnikit/cnikit/cni/ptp"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/ipam/plugin"
	"github.com/cnikit/cnikit/overlay/policy/guard"
)

// All returns the plugins of the reference network by type. The IPAM plugin cnikit-ipam is built in; CNI_PATH is
// searched for other IPAM plugins. If a configuration names the socket of an agent, the plugins can use it: for the
// MTU, for "notify": "cnikit-notices", and for "ipam": {"remote": true}.
func All() cni.Builtin {
	all := For("cnikit")
	all[plugin.Type] = ipam()
	return all
}

// For returns the standard plugins under the name of a program: PROGRAM-bridge, -ptp, -portmap, -bandwidth, -notices
// and -loopback. Pass them to package overlay/agent as Config.Plugins, with the same name as Config.Program.
//
// They work like those of [All], but the network installs no file of the reference network. Its conflist still names
// cnikit-ipam, which is built into the first two. The map is new, so you can add, replace or delete plugins.
//
// The first two also report each pod to the agent before they set its link up. They run the map's entry
// PROGRAM-notices for that, even if you replace it, and the standard one if you delete it.
//
// Pods start faster if one process runs the main plugin and portmap. Neither For nor All has those combined plugins,
// because they would bypass a plugin that you replace. Add them after your other changes, and the agent uses them:
//
//	all[program+"-portmap-bridge"] = cni.Chain(all[program+"-bridge"], all[program+"-portmap"])
//	all[program+"-portmap-ptp"] = cni.Chain(all[program+"-ptp"], all[program+"-portmap"])
func For(program string) cni.Builtin {
	agent := remote.Client{}
	all := cni.Builtin{}
	notices := currentNotices{all, program + "-notices"}

	delegates := cni.Executors{cni.Builtin{plugin.Type: ipam(), "cnikit-notices": notices}, cni.Exec{}}
	bridge, ptp := bridge.Plugin(), ptp.Plugin()
	bridge.Delegates, ptp.Delegates = delegates, delegates

	maps.Copy(all, cni.Builtin{
		program + "-bridge":    agent.WithMTU(bridge.Handler()),
		program + "-ptp":       agent.WithMTU(ptp.Handler()),
		program + "-portmap":   portmap.Plugin().Handler(),
		program + "-loopback":  loopback.Plugin().Handler(),
		program + "-bandwidth": bandwidth.Handler(),
		program + "-notices":   guard.Notices(),
	})
	return all
}

// currentNotices looks a plugin up at each call, because a program may replace it after [For] has returned.
type currentNotices struct {
	plugins cni.Builtin
	name    string
}

// Handle implements [cni.Handler].
func (c currentNotices) Handle(ctx context.Context, inv cni.Invocation) ([]byte, error) {
	if h := c.plugins[c.name]; h != nil {
		return h.Handle(ctx, inv)
	}
	return guard.Notices().Handle(ctx, inv)
}

// ipam takes IPs from the configuration's ranges, or from the agent if the configuration says so.
func ipam() cni.Handler { return remote.Client{}.IPAMOr(plugin.Plugin().Handler()) }

// Main runs the plugin that the executable is named after. It accepts the names in [All], those of the reference
// plugins that they replace, and the combined plugins cnikit-portmap-bridge and cnikit-portmap-ptp. Without
// CNI_COMMAND, the argument "version" or "-version" prints the version.
func Main() {
	if os.Getenv("CNI_COMMAND") == "" {
		if len(os.Args) == 2 && slices.Contains([]string{"version", "-version", "--version"}, os.Args[1]) {
			fmt.Println(describeBuild())
			return
		}

		// Nomad takes the first version in the output, and wants a release of at least 0.4.0.
		versions := cni.SupportedVersions()
		fmt.Fprintf(os.Stderr, "CNI %s plugin %s\n", versions[len(versions)-1], describeBuild())
	}

	all := All()
	all["cnikit-portmap-bridge"] = cni.Chain(all["cnikit-bridge"], all["cnikit-portmap"])
	all["cnikit-portmap-ptp"] = cni.Chain(all["cnikit-ptp"], all["cnikit-portmap"])

	for name, ours := range map[string]string{
		"bridge": "cnikit-bridge", "ptp": "cnikit-ptp", "host-local": "cnikit-ipam", "portmap": "cnikit-portmap",
		"loopback": "cnikit-loopback", "bandwidth": "cnikit-bandwidth",
	} {
		all[name] = all[ours]
	}
	all.Main(nil)
}

// version is set by the linker for builds without a module version.
var version string

// describeBuild returns name, version, Go release and platform of this program.
func describeBuild() string {
	built := version
	if info, ok := debug.ReadBuildInfo(); ok && built == "" {
		built = info.Main.Version
	}
	return fmt.Sprintf("%s %s %s %s/%s", filepath.Base(os.Args[0]), built, runtime.Version(), runtime.GOOS, runtime.GOARCH)
}
