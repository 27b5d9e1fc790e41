package attach

import (
	"fmt"
	"strings"

	"github.com/cnikit/cnikit/datapath"
)

// Support is the result of [Probe]. A field is nil if the process can use the feature. Otherwise it matches
// [errors.ErrUnsupported], and says why and what the feature requires.
type Support struct {
	TCX, Netkit, XDP, Cgroup error // hook points

	Freplace error // program extensions, for slots
	// tail calls in called functions, for hooks with tail calls and for hooks after an original with tail calls
	TailCalls error

	// Features is the value for [datapath.Options].
	Features datapath.Features
}

// String returns a line for each feature.
func (s Support) String() string {
	var b strings.Builder
	line := func(name string, err error) {
		if err != nil {
			fmt.Fprintf(&b, "%s: %v\n", name, err)
		} else {
			fmt.Fprintf(&b, "%s: supported\n", name)
		}
	}

	line("TCX", s.TCX)
	line("netkit", s.Netkit)
	line("XDP", s.XDP)
	line("cgroup", s.Cgroup)
	line("freplace", s.Freplace)
	line("tail calls in functions", s.TailCalls)
	return b.String()
}
