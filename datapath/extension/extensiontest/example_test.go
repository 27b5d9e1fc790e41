package extensiontest_test

import (
	"fmt"
	"maps"
	"slices"

	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
)

func ExampleDatapath() {
	a := extensiontest.Datapath(extension.Pod)
	fmt.Println(a.Context.PodName, slices.Sorted(maps.Keys(a.Spec.Programs)))
	// Output: web-0 [cil_from_container cil_to_container]
}
