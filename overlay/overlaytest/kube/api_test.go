package kube

import (
	"fmt"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/fakeapi"
)

// withoutNodes returns a cluster that has only its API server.
func withoutNodes(t *testing.T) *Cluster {
	c := &Cluster{t: t, api: fakeapi.New(t), created: time.Now()}
	c.Apply(attachmentCRD)
	return c
}

func definition(name, config string) string {
	return fmt.Sprintf(`{apiVersion: k8s.cni.cncf.io/v1, kind: NetworkAttachmentDefinition,
  metadata: {namespace: shop, name: %s}, spec: {config: %q}}`, name, config)
}

func TestACustomResourceKeepsItsAgeUntilItIsDeleted(t *testing.T) {
	c := withoutNodes(t)
	created := func(name string) int64 {
		return c.api.Get("network-attachment-definitions", "shop/"+name).GetCreationTimestamp().Unix()
	}

	c.Apply(definition("b", "1") + "\n---\n" + definition("a", "1"))
	c.Apply(definition("b", "2"))
	assert.Less(t, created("b"), created("a"))

	c.Delete("NetworkAttachmentDefinition", "shop/b")
	c.Apply(definition("b", "2"))
	assert.Greater(t, created("b"), created("a"))
}

func TestAConfigurationWithoutANameGetsThatOfItsDefinition(t *testing.T) {
	c := withoutNodes(t)
	for config, want := range map[string]string{
		`{"type": "a"}`:                      `{"type": "a", "name": "blue"}`,
		`{"name": "", "plugins": [{"b":1}]}`: `{"name": "blue", "plugins": [{"b":1}]}`,
		`{"type": "a", "name": "own"}`:       `{"type": "a", "name": "own"}`,
	} {
		c.Apply(definition("blue", config))
		named, err := c.configOf("shop/blue")
		require.NoError(t, err)
		assert.JSONEq(t, want, named)
	}

	c.Apply(definition("blue", "null"))
	_, err := c.configOf("shop/blue")
	require.ErrorContains(t, err, "spec.config")
	_, err = c.configOf("blue")
	require.ErrorContains(t, err, "NAMESPACE/NAME")
}

func TestAStoppedAPIServerRefusesConnections(t *testing.T) {
	c := withoutNodes(t)
	c.endpoints = []*fakeapi.Endpoint{c.api.ListenTLS(nil)}
	dial := func() error {
		conn, err := net.Dial("tcp", c.endpoints[0].Address)
		if err != nil {
			return err
		}
		return conn.Close()
	}

	start := c.StopAPIServer()
	require.Error(t, dial())
	start()
	start()
	require.NoError(t, dial())
}
