package main

import (
	"testing"

	"github.com/cnikit/cnikit/cni/cnitest"
)

func TestConformance(t *testing.T) {
	target := cnitest.Target{
		Handler: plugin().Handler(), Config: []byte(`{"name": "net", "type": "announce"}`), Profile: cnitest.ProfileChained,
	}
	options := cnitest.Options{}
	if cnitest.Scale(t, 1) == 1 { // CNIKIT_SCALE=2 runs all cases
		options.Run = "^(chaining/.*|check/after-add|del/(repeated|leaves-nothing))$"
	}
	cnitest.Run(t, target, options)
}
