package wireguard_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay/wireguard"
)

// copiesOf returns the files beside a key file that have a content.
func copiesOf(t *testing.T, keyFile string, content []byte) (names []string) {
	entries, err := os.ReadDir(filepath.Dir(keyFile))
	require.NoError(t, err)
	for _, e := range entries {
		if has, _ := os.ReadFile(filepath.Join(filepath.Dir(keyFile), e.Name())); string(has) == string(content) {
			names = append(names, e.Name())
		}
	}
	return names
}

// crashWhileStoring leaves the temporary files of a key that was first the next and then the current one.
func crashWhileStoring(t *testing.T, keyFile string) (private []byte) {
	private, err := os.ReadFile(keyFile)
	require.NoError(t, err)
	for _, suffix := range []string{".1.tmp", ".next.2.tmp"} {
		path := filepath.Join(filepath.Dir(keyFile), "."+filepath.Base(keyFile)+suffix)
		require.NoError(t, os.WriteFile(path, private, 0o600))
	}
	return private
}

func TestNoCopyOfAFormerKeyStays(t *testing.T) {
	t.Parallel()
	c, a, b := pair(t)
	path := a.config.KeyFile

	keys, err := wireguard.Rotate(path)
	require.NoError(t, err)
	former := crashWhileStoring(t, path)
	c.publish(a)
	require.Equal(t, keys.Next, a.device().PublicKey.String())
	require.Empty(t, copiesOf(t, path, former), "after a rotation")

	a.stop()
	former = crashWhileStoring(t, path)
	require.NoError(t, os.WriteFile(path, []byte(newKey(t).String()+"\n"), 0o600))
	c.start(a)
	rig.Await(t, "the copies of a replaced key are gone", func() bool { return len(copiesOf(t, path, former)) == 0 })
	b.reaches(a)
}

// A node may be down while its cluster returns to VXLAN.
func TestAUsedKeyIsPresentAfterAReboot(t *testing.T) {
	t.Parallel()
	_, a, _ := pair(t)
	rig.Await(t, "the use is recorded", func() bool {
		_, err := os.Stat(a.config.KeyFile + ".used")
		return err == nil
	})
	a.stop()

	config := a.config
	config.NetNS = rig.NewNamespace(t).Path()
	rebooted, err := wireguard.New(config)
	require.NoError(t, err)
	defer func() { _ = rebooted.Close() }()
	present := func() bool {
		present, err := rebooted.Present(t.Context())
		require.NoError(t, err)
		return present
	}

	require.True(t, present())
	record, err := os.ReadFile(config.KeyFile + ".used")
	require.NoError(t, err)
	require.NoError(t, rebooted.Cleanup(t.Context()))
	require.NoFileExists(t, config.KeyFile)
	require.NoFileExists(t, config.KeyFile+".used")

	// An older agent removes the key without the record.
	require.NoError(t, os.WriteFile(config.KeyFile+".used", record, 0o600))
	_, err = wireguard.MakeKey(config.KeyFile)
	require.NoError(t, err)
	require.False(t, present(), "a key that waits for its rollout")
}
