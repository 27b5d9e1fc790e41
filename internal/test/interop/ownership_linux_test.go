package interop_test

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// The reference plugins remove their interface by its name.
func TestReferencePluginsRemoveOnlyTheirOwn(t *testing.T) {
	if !onNode(t) {
		return
	}
	reference := testenv.Peers(t, referencePlugins()...)
	pod := func(s *stage, id string) chain.Attachment {
		return chain.Attachment{ContainerID: id, NetNS: s.netns, IfName: "eth0"}
	}
	add := func(s *stage, id string) error {
		_, err := s.runner().Add(t.Context(), s.list(), pod(s, id))
		return err
	}
	del := func(s *stage, id string) error { return s.runner().Del(t.Context(), s.list(), pod(s, id)) }
	links := func(t *testing.T) string { return command(t, "ip", "-n", "c1", "link", "show") }

	t.Run("a successor has the path", func(t *testing.T) {
		s := referenceStage(t, reference)
		require.NoError(t, add(s, "c1"))
		command(t, "ip", "netns", "delete", "c1")
		command(t, "ip", "netns", "add", "c1")
		require.NoError(t, add(s, "c2"))

		require.NoError(t, del(s, "c1"))
		assert.NoFileExists(t, s.dir+"/leases/net/10.1.0.2")
		assert.Contains(t, links(t), "eth0")

		require.NoError(t, del(s, "c2"))
		assert.NotContains(t, links(t), "eth0")
	})
	t.Run("the name is taken", func(t *testing.T) {
		s := referenceStage(t, reference)
		command(t, "ip", "-n", "c1", "link", "add", "eth0", "type", "veth", "peer", "name", "peer0")

		require.ErrorContains(t, add(s, "c1"), "interface eth0 existed before this ADD")
		require.NoError(t, del(s, "c1"))
		assert.Contains(t, links(t), "eth0")
	})
	t.Run("sbr fails without the namespace", func(t *testing.T) {
		s := referenceStage(t, reference)
		s.write("net/sbr.conf", `{"type": "sbr"}`)
		r := s.runner()
		r.Path = append(r.Path, testenv.Peers(t, "github.com/containernetworking/plugins/plugins/meta/sbr"))
		_, err := r.Add(t.Context(), s.list(), pod(s, "c1"))
		require.NoError(t, err)
		command(t, "umount", "--lazy", s.netns)

		require.ErrorContains(t, r.Del(t.Context(), s.list(), pod(s, "c1")), "plugin sbr")
		assert.NoFileExists(t, s.dir+"/leases/net/10.1.0.2")
	})
}
