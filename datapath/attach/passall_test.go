package attach_test

import (
	"fmt"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/assert"

	"github.com/cnikit/cnikit/datapath/attach"
)

// The collection is the first argument of datapath.NewPlan, and the points are the second one of Apply.
func ExamplePassAll() {
	points := attach.Points{attach.TCX{Interface: 2}: "from_uplink", attach.XDP{Interface: 2}: "early"}
	spec, err := attach.PassAll(points)
	if err != nil {
		panic(err)
	}
	fmt.Println(spec.Programs["from_uplink"].Type, spec.Programs["early"].Type)
	// Output: SchedCLS XDP
}

func TestPassAllRefuses(t *testing.T) {
	for want, points := range map[string]attach.Points{
		"use two names":               {attach.TCX{}: "p", attach.XDP{}: "p"},
		"cannot have hooks":           {attach.Cgroup{Type: ebpf.AttachCGroupSysctl}: "p"},
		"write that program yourself": {attach.TailCall{}: "p"},
	} {
		_, err := attach.PassAll(points)
		assert.ErrorContains(t, err, want)
	}
}
