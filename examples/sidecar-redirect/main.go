// Command sidecar-redirect is the CNI plugin of a service mesh. In namespaces with the mesh's label, it sends the TCP
// connections of each pod that has a proxy container through that proxy. The nodes need the program nft.
package main

import (
	"context"
	"fmt"
	"os/exec"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/kubepod"
	"github.com/cnikit/cnikit/cni/netif"
)

const (
	meshLabel = "example.com/mesh" // of a Namespace, with the value "enabled"
	proxyName = "proxy"            // of a container
)

type config struct {
	Port           uint16   `json:"port"`           // on which the proxy listens
	SkipNamespaces []string `json:"skipNamespaces"` // besides kube-system; their pods start without the API server
}

func (c config) Validate() error {
	if c.Port == 0 {
		return &cni.FieldError{Key: "port", Reason: "is missing", Fix: "set it to the proxy's port"}
	}
	return nil
}

func main() { kubepod.Main(plugin().Type, plugin().Handler()) }

func plugin() cni.Plugin[config] {
	return cni.Plugin[config]{
		Type: "sidecar-redirect", Add: add, Del: del,
		Check: cni.NoState[config], GC: cni.NoState[config], Status: cni.Ready[config],
	}
}

func add(ctx context.Context, r *cni.Request[config]) (*cni.Result, error) {
	result, err := r.RequirePrevResult()
	if err != nil {
		return nil, err
	}

	proxy, err := findProxy(ctx, r)
	if err != nil || proxy == nil {
		return result, err
	}
	user := proxy.SecurityContext.RunAsUser
	if user == 0 {
		return nil, fmt.Errorf("container %s needs its own user; set its securityContext.runAsUser above 0", proxyName)
	}

	return result, nft(ctx, r, fmt.Sprintf(rules, r.Config.Port, user))
}

// del ignores a failure, because it runs for all pods, and the rules also disappear with the pod's namespace.
func del(ctx context.Context, r *cni.Request[config]) error {
	_ = nft(ctx, r, "delete table inet TABLE")
	return nil
}

type container struct {
	Name            string
	SecurityContext struct{ RunAsUser int }
}

// findProxy returns nil for a pod that is not in the mesh.
func findProxy(ctx context.Context, r *cni.Request[config]) (*container, error) {
	name := r.Pod().Namespace
	if name == "" || name == "kube-system" || slices.Contains(r.Config.SkipNamespaces, name) {
		return nil, nil
	}

	var pod struct {
		Spec struct{ Containers, InitContainers []container }
	}
	var namespace struct {
		Metadata struct{ Labels map[string]string }
	}
	if err := kubepod.Read(ctx, r, &pod, &namespace); err != nil {
		return nil, err
	}

	containers := slices.Concat(pod.Spec.Containers, pod.Spec.InitContainers) // native sidecars are init containers
	i := slices.IndexFunc(containers, func(c container) bool { return c.Name == proxyName })
	if i < 0 || namespace.Metadata.Labels[meshLabel] != "enabled" {
		return nil, nil
	}
	return &containers[i], nil
}

// rules replaces the table in one transaction. The proxy's own connections are recognized by its user.
const rules = `
add table inet TABLE
flush table inet TABLE
add chain inet TABLE inbound { type nat hook prerouting priority -100; }
add chain inet TABLE outbound { type nat hook output priority -100; }
add rule inet TABLE inbound meta l4proto tcp redirect to :%[1]d
add rule inet TABLE outbound oif != lo meta skuid != %[2]d meta l4proto tcp redirect to :%[1]d
`

// nft runs a script in the pod's network namespace. Each interface has its own table, so that DEL removes only one.
func nft(ctx context.Context, r *cni.Request[config], script string) error {
	script = strings.ReplaceAll(script, "TABLE", fmt.Sprintf("sidecar_%x", r.IfName))

	var stderr strings.Builder
	cmd := exec.CommandContext(ctx, "nft", "-f", "-")
	cmd.Stdin, cmd.Stderr = strings.NewReader(script), &stderr

	return ifconfig.InContainer(r, func(pod *netif.Namespace, _ netif.Interface) error {
		if err := pod.Do(cmd.Run); err != nil {
			return fmt.Errorf("run nft: %w: %s", err, &stderr)
		}
		return nil
	})
}
