package main

import (
	"fmt"
	"os/exec"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/netns"
)

// leakFaults returns chained plugins whose DEL forgets a kind of object.
func leakFaults() map[string]fault {
	const shared = "tc qdisc add dev eth0 root handle 1: htb; "
	return map[string]fault{
		"qdisc-left": leak(func(inv cni.Invocation) error {
			return netns.Within(inv.NetNS, func() error {
				return shell(inv, "tc qdisc replace dev IFNAME root tbf rate 1mbit burst 10k limit 10k")
			})
		}),
		"setting-forgotten": leak(func(inv cni.Invocation) error {
			const set = "echo 1 >/proc/sys/net/ipv4/conf/IFNAME/arp_notify"
			return netns.Within(inv.NetNS, func() error { return shell(inv, set) })
		}),
		"class-left": leak(func(inv cni.Invocation) error {
			return shell(inv, shared+"tc class add dev eth0 parent 1: classid 1:1NUMBER htb rate 1mbit")
		}),
		"filter-left": leak(func(inv cni.Invocation) error {
			return shell(inv, shared+"tc filter add dev eth0 parent 1: priority 1 u32 match u32 0xNUMBER 0xfff flowid 1:1")
		}),
		"link-not-returned": leak(func(inv cni.Invocation) error {
			return shell(inv, "ip link set cable netns "+inv.NetNS)
		}),
		"tc-program-left":  leakProgram("tc"),
		"tcx-program-left": leakProgram("tcx"),
		"xdp-program-left": leakProgram("xdp"),
	}
}

// leak makes a change after each ADD. The change may fail, for example if an earlier ADD has made it.
func leak(change func(cni.Invocation) error) fault {
	return afterAdd("chained", func(inv cni.Invocation) error {
		_ = change(inv)
		return nil
	})
}

func leakProgram(point string) fault {
	return leak(func(inv cni.Invocation) error {
		return netns.Within(inv.NetNS, func() error { return attachProgram(point, inv.IfName) })
	})
}

// shell runs a script, replacing IFNAME with the interface name and NUMBER with the container ID's first three digits.
func shell(inv cni.Invocation, script string) error {
	script = strings.NewReplacer("IFNAME", inv.IfName, "NUMBER", fmt.Sprintf("%.3s", inv.ContainerID)).Replace(script)
	return exec.Command("/bin/sh", "-c", "PATH=$PATH:/usr/sbin:/sbin; "+script).Run()
}
