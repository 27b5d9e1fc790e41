//go:build !linux

package mapstate

import (
	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"
)

func kernelTypes(*ebpf.Map) (key, value btf.Type) { return nil, nil }
