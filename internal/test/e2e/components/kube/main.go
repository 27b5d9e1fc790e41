// Command kube contains etcd and the components of Kubernetes in one executable, because
// linking each of them separately would take minutes more. Its name selects the component:
//
//	ln -s kube kube-apiserver; ./kube-apiserver --help
//	./kube kube-apiserver --help
//
// The names are etcd, kube-apiserver, kube-controller-manager, kube-scheduler, kubelet,
// kubectl and kube-proxy; flags, output and exit codes are the same as with the real programs.
package main

import (
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	_ "time/tzdata" // time zones of CronJobs, as in the real controller manager

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/server/v3/etcdmain"
	"k8s.io/component-base/cli"
	_ "k8s.io/component-base/logs/json/register"          // --logging-format=json
	_ "k8s.io/component-base/metrics/prometheus/clientgo" // metrics that the real programs have
	_ "k8s.io/component-base/metrics/prometheus/version"
	kubectl "k8s.io/kubectl/pkg/cmd"
	apiserver "k8s.io/kubernetes/cmd/kube-apiserver/app"
	controllers "k8s.io/kubernetes/cmd/kube-controller-manager/app"
	proxy "k8s.io/kubernetes/cmd/kube-proxy/app"
	scheduler "k8s.io/kubernetes/cmd/kube-scheduler/app"
	kubelet "k8s.io/kubernetes/cmd/kubelet/app"
)

// etcd does not export a cobra command; it parses os.Args.
const etcd = "etcd"

// commands returns the constructors of the components' commands: only the selected one is
// called.
func commands() map[string]func() *cobra.Command {
	return map[string]func() *cobra.Command{
		"kube-apiserver":          apiserver.NewAPIServerCommand,
		"kube-controller-manager": controllers.NewControllerManagerCommand,
		"kube-scheduler":          func() *cobra.Command { return scheduler.NewSchedulerCommand() },
		"kubelet":                 func() *cobra.Command { return kubelet.NewKubeletCommand(context.Background()) },
		"kubectl":                 kubectl.NewDefaultKubectlCommand,
		"kube-proxy":              proxy.NewProxyCommand,
	}
}

func main() {
	name := filepath.Base(os.Args[0])
	known := commands()
	if known[name] == nil && name != etcd && len(os.Args) > 1 {
		os.Args = os.Args[1:]
		name = os.Args[0]
	}
	switch command := known[name]; {
	case name == etcd:
		etcdmain.Main(os.Args)
	case command != nil:
		os.Exit(cli.Run(command()))
	default:
		names := append(slices.Sorted(maps.Keys(known)), etcd)
		fmt.Fprintf(os.Stderr, "kube: %q is not one of its programs: %s\n", name, strings.Join(names, ", "))
		os.Exit(2)
	}
}
