package doctor

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/cnikit/cnikit/reconcile"
)

func TestEachCauseIsPrintedOnce(t *testing.T) {
	var out strings.Builder
	d := Doctor{Out: &out}
	about := func(code, message string) reconcile.Finding {
		return reconcile.Finding{Code: code, Subject: "eth0", Message: message, Fix: "fix it"}
	}
	d.Check("tunnel", "works", about("taken", "first"), about("taken", "second"), about("taken", "first"))
	d.Note("bridge", about("minor", "noted"))
	d.Check("pods", "work", about("taken", "in other words"), about("unknown", "second"))
	d.Check("agent", "is ready", about("minor", "noted again"))
	assert.Equal(t, `FAIL  tunnel      first; fix it [taken]
FAIL  tunnel      second; fix it [taken]
note  bridge      noted; fix it [minor]
ok    agent       is ready
`, out.String())
	assert.Equal(t, 2, d.Faults)
}

func TestAnAdvisoryDoesNotHideAWarningAboutTheSameSubject(t *testing.T) {
	var out strings.Builder
	advisory := reconcile.Finding{Level: reconcile.Advisory, Code: "map", Subject: "peers", Message: "is large"}
	warning := reconcile.Finding{Code: "map", Subject: "peers", Message: "is full"}
	d := Doctor{Out: &out, OfAgent: reconcile.Findings{warning, advisory}}
	d.Check("routes", "work", advisory)
	d.Check("agent", "is ready", d.OfAgent...)
	assert.Equal(t, `note  routes      advisory: is large [map]
ok    routes      work
FAIL  agent       warning: is full [map]
`, out.String())
}
