package main

import (
	"testing"

	"github.com/cnikit/cnikit/cni/cnitest"
)

func TestConformance(t *testing.T) {
	target := cnitest.Target{
		Handler: plugin().Handler(), Config: []byte(`{"name": "net", "type": "announce"}`), Profile: cnitest.ProfileChained,
	}
	cnitest.Run(t, target, cnitest.Options{Strict: true})
}
