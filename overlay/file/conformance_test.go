package file_test

import (
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
	"github.com/cnikit/cnikit/overlay/overlaytest"
)

func TestConformance(t *testing.T) {
	overlaytest.Source(t, func(t *testing.T) (overlay.Source, func([]overlay.Node)) {
		path := filepath.Join(t.TempDir(), "nodes.json")
		publish := func(nodes []overlay.Node) { require.NoError(t, file.Write(path, nodes)) }
		return file.New(path, file.Options{}), publish
	})
}
