package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/extensions"
)

// A meter keeps a counter and a quota for each pod, and shows the counters in the status command.
type meter struct {
	hooks *extensions.Host
	pods  sync.Map // "namespace/name" by link index
}

func meterFeature(hooks *extensions.Host) agent.Feature {
	m := &meter{hooks: hooks}
	return agent.Feature{Name: "meter", Start: func(*agent.Node) (agent.Hooks, error) {
		return agent.Hooks{PodAdded: m.podAdded, PodRemoved: m.podRemoved, Tables: m.tables}, nil
	}}
}

// podAdded also runs for each running pod when the agent starts, so it leaves an existing counter alone.
func (m *meter) podAdded(ctx context.Context, pod server.Attachment) error {
	link := uint32(pod.LinkIndex)
	m.pods.Store(link, pod.PodNamespace+"/"+pod.PodName)

	if err := m.setQuota(ctx, pod); err != nil {
		return err
	}
	return m.withMap(ctx, "usage", func(usage *ebpf.Map) error {
		return ignore(ebpf.ErrKeyExist, usage.Update(link, uint64(0), ebpf.UpdateNoExist))
	})
}

func (m *meter) podRemoved(ctx context.Context, pod server.Attachment) error {
	link := uint32(pod.LinkIndex)
	m.pods.Delete(link)

	remove := func(entries *ebpf.Map) error { return ignore(ebpf.ErrKeyNotExist, entries.Delete(link)) }
	return errors.Join(m.withMap(ctx, "usage", remove), m.withMap(ctx, "quotas", remove))
}

func (m *meter) tables() []agent.Table {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()

	table := agent.Table{Name: "usage", Columns: []string{"POD", "BYTES"}}
	_ = m.withMap(ctx, "usage", func(usage *ebpf.Map) error { // the agent reports why the map is missing
		for link, pod := range m.pods.Range {
			var used uint64
			if usage.Lookup(link, &used) == nil {
				table.Rows = append(table.Rows, []string{fmt.Sprint(pod), fmt.Sprint(used)})
			}
		}
		return nil
	})

	slices.SortFunc(table.Rows, slices.Compare)
	return []agent.Table{table}
}

func (m *meter) withMap(ctx context.Context, mapName string, use func(*ebpf.Map) error) error {
	entries, err := m.hooks.Map(ctx, name+"/"+mapName)
	if err != nil {
		return err
	}
	return errors.Join(use(entries), entries.Close())
}

func ignore(expected, err error) error {
	if errors.Is(err, expected) {
		return nil
	}
	return err
}
