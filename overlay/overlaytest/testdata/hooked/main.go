// Command hooked is an agent with an eBPF program, whose hooks for pods keep a pinned map of their links. Under the name
// "quota" it is a chained plugin, which writes a pod's annotation into the entry that the agent has made.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strconv"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/extensions"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

func main() {
	if filepath.Base(os.Args[0]) == "quota" {
		cni.Main(cni.Plugin[struct{}]{
			Add: setQuota, Del: cni.NoState[struct{}], Check: cni.NoState[struct{}], GC: cni.NoState[struct{}],
			Status: cni.Ready[struct{}],
		}.Handler())
		return
	}

	backend, err := vxlan.New(vxlan.Config{})
	if err != nil {
		panic(err)
	}

	program := &ebpf.ProgramSpec{Name: "from_pod", Type: ebpf.SchedCLS, License: "MIT"}
	hooks := extensions.New(extensions.Options{
		Source: "directory", Programs: &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{"from_pod": program}},
	})

	var unsafe bool
	own := agent.Feature{
		Flags: func(f *flag.FlagSet) { f.BoolVar(&unsafe, "unsafe", false, "") },
		Configure: func(*agent.Config) error {
			program.Instructions = asm.Instructions{asm.Mov.Imm(asm.R0, -1), asm.Return()}
			if unsafe {
				program.Instructions[0] = asm.Mov.Reg(asm.R0, asm.R7) // which is not initialized
			}
			return nil
		},
		Start: func(*agent.Node) (agent.Hooks, error) {
			return agent.Hooks{PodAdded: podAdded, PodRemoved: podRemoved}, nil
		},
	}
	agent.Main(agent.Config{Program: "cnikit-agent", Backend: backend, Features: []agent.Feature{own, hooks.Feature()}})
}

func withQuotas(use func(*ebpf.Map) error) error {
	quotas, err := ebpf.NewMapWithOptions(
		&ebpf.MapSpec{Name: "quotas", Type: ebpf.Hash, KeySize: 4, ValueSize: 4, MaxEntries: 16, Pinning: ebpf.PinByName},
		ebpf.MapOptions{PinPath: "/sys/fs/bpf"})
	if err != nil {
		return err
	}
	defer quotas.Close()
	return use(quotas)
}

func podAdded(_ context.Context, pod server.Attachment) error {
	err := withQuotas(func(m *ebpf.Map) error { return m.Update(uint32(pod.LinkIndex), uint32(0), ebpf.UpdateNoExist) })
	if errors.Is(err, ebpf.ErrKeyExist) {
		return nil
	}
	return err
}

func podRemoved(_ context.Context, pod server.Attachment) error {
	err := withQuotas(func(m *ebpf.Map) error { return m.Delete(uint32(pod.LinkIndex)) })
	if errors.Is(err, ebpf.ErrKeyNotExist) {
		return nil
	}
	return err
}

func setQuota(_ context.Context, r *cni.Request[struct{}]) (*cni.Result, error) {
	quota, err := strconv.Atoi(r.Pod().Annotations["example.com/quota"])
	if err != nil {
		return nil, fmt.Errorf("the annotation: %w", err)
	}

	host, err := netif.Current()
	if err != nil {
		return nil, err
	}
	defer host.Close()
	link, err := host.Link(netif.HostName(r.ContainerID, r.IfName))
	if err != nil {
		return nil, err
	}

	return r.PrevResult, withQuotas(func(m *ebpf.Map) error {
		return m.Update(uint32(link.Index), uint32(quota), ebpf.UpdateExist)
	})
}
