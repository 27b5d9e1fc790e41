package main

import (
	"context"
	"fmt"
	"strconv"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/cni/remote/server"
)

const annotation = "example.com/quota-bytes"

// setQuota makes the pod's entry match its annotation, so it also refills a map that has started empty.
func (m *meter) setQuota(ctx context.Context, pod server.Attachment) error {
	text, known := pod.Annotations[annotation]
	if !known { // An earlier release may have attached the pod, and given it a quota.
		return nil
	}

	link := uint32(pod.LinkIndex)
	return m.withMap(ctx, "quotas", func(quotas *ebpf.Map) error {
		if text == "" {
			return ignore(ebpf.ErrKeyNotExist, quotas.Delete(link))
		}

		quota, err := strconv.ParseUint(text, 10, 64)
		if err != nil {
			return fmt.Errorf("the annotation %s is %q; use a number of bytes", annotation, text)
		}
		return quotas.Put(link, quota)
	})
}
