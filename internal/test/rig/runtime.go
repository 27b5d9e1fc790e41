package rig

import (
	"context"
	"net/netip"
	"strings"
	"testing"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
)

// Runner returns a container runtime that executes the plugins of a directory in the node.
func (n *Node) Runner(t testing.TB, binDir, cacheDir string) chain.Runner {
	executor := nodeExecutor{node: n, exec: cni.Exec{Stderr: t.Output()}}
	return chain.Runner{Path: []string{binDir}, CacheDir: cacheDir, Executor: executor}
}

type nodeExecutor struct {
	node *Node
	exec cni.Exec
}

// Execute implements [cni.Executor].
func (e nodeExecutor) Execute(ctx context.Context, plugin string, inv cni.Invocation) (out []byte, err error) {
	err = e.node.Do(func() (err error) {
		out, err = e.exec.Execute(ctx, plugin, inv)
		return err
	})
	return out, err
}

// Attach runs ADD, and returns the pod's IPs.
func Attach(t testing.TB, r chain.Runner, list *chain.List, a chain.Attachment) (ips []netip.Addr, _ error) {
	result, err := r.Add(t.Context(), list, a)
	if err != nil {
		return nil, err
	}
	for _, ip := range result.IPs {
		ips = append(ips, ip.Address.Addr())
	}
	return ips, nil
}

// KubeletArgs returns the CNI_ARGS of the pod "namespace/name", and nil for a name without a namespace.
func KubeletArgs(pod string) cni.Args {
	namespace, name, ok := strings.Cut(pod, "/")
	if !ok {
		return nil
	}
	return cni.Args{
		{Key: "IgnoreUnknown", Value: "1"}, {Key: "K8S_POD_NAMESPACE", Value: namespace}, {Key: "K8S_POD_NAME", Value: name},
	}
}
