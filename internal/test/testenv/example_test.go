package testenv_test

import (
	"fmt"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// Features have the names of link kinds in iproute2.
func ExampleFeature() {
	fmt.Println(testenv.VXLAN, testenv.Bridge)
	// Output: vxlan bridge
}
