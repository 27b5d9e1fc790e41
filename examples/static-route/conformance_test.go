package main

import (
	"testing"

	"github.com/cnikit/cnikit/cni/cnitest"
)

const conf = `{"name": "net", "type": "static-route", "routes": [{"dst": "198.51.100.0/24", "via": "10.1.0.1"}]}`

func TestConformance(t *testing.T) {
	options := cnitest.Options{Strict: true}
	if cnitest.Scale(t, 1) == 1 { // CNIKIT_SCALE=2 runs all cases
		options.Run = "^(chaining/.*|check/after-add|del/(repeated|leaves-nothing))$"
	}
	target := cnitest.Target{Handler: plugin().Handler(), Config: []byte(conf), Profile: cnitest.ProfileChained}
	cnitest.Run(t, target, options)
}
