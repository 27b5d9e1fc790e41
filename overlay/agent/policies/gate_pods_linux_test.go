package policies

import (
	"maps"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay/agent"
)

func TestSavedPodsCatchUpWhenTheDiskWorksAgain(t *testing.T) {
	if !testenv.OwnMounts(t) {
		return
	}

	// Each history has the links before the fault, and after two changes during it.
	none, one, two := []string{}, []string{"veth0"}, []string{"veth0", "veth1"}
	histories := map[string][3][]string{
		"the last pod goes":        {one, none, none},
		"the first pod comes":      {none, one, one},
		"a pod comes and goes":     {one, two, one},
		"the only pod comes, goes": {none, one, none},
		"all pods go":              {one, two, none},
	}
	for fault, breakDisk := range map[string]func(*testing.T, string){
		"read-only": func(t *testing.T, dir string) { remount(t, dir, unix.MS_RDONLY, "") },
		"full":      func(t *testing.T, dir string) { fill(t, dir, []byte("x")) },
		"no inodes": func(t *testing.T, dir string) { fill(t, dir, nil) },
	} {
		for what, history := range histories {
			for agents, restarts := range map[string]bool{"one agent": false, "restart": true} {
				t.Run(fault+"/"+what+"/"+agents, func(t *testing.T) {
					c := configOnSmallDisk(t)
					pods := loadedPods(c)
					require.NoError(t, saveLinks(pods, history[0]))

					for _, links := range history[1:] {
						breakDisk(t, c.DataDir)
						_ = saveLinks(pods, links) // it fails unless the file is already right
					}
					if restarts {
						pods = loadedPods(c)
					}

					remount(t, c.DataDir, 0, "nr_blocks=100,nr_inodes=100")
					require.NoError(t, saveLinks(pods, history[2]))
					require.ElementsMatch(t, history[2], slices.Collect(maps.Keys(loadedPods(c).byLink)))
					require.NoFileExists(t, localPodsPath(c)+".tmp")
				})
			}
		}
	}
}

func loadedPods(c agent.Config) *localPods {
	pods := &localPods{config: c}
	pods.load()
	return pods
}

func saveLinks(pods *localPods, links []string) error {
	clear(pods.byLink)
	for _, link := range links {
		pods.byLink[link] = &localPod{}
	}
	return pods.save()
}

func configOnSmallDisk(t *testing.T) agent.Config {
	c := agent.Config{DataDir: t.TempDir(), Network: "pods"}
	require.NoError(t, unix.Mount("tmpfs", c.DataDir, "tmpfs", 0, "nr_blocks=3,nr_inodes=10"))
	t.Cleanup(func() { assert.NoError(t, unix.Unmount(c.DataDir, 0)) })

	require.NoError(t, os.MkdirAll(filepath.Dir(localPodsPath(c)), 0o700))
	return c
}

func remount(t *testing.T, dir string, flags uintptr, options string) {
	require.NoError(t, unix.Mount("", dir, "", unix.MS_REMOUNT|flags, options))
}

// fill creates files until the disk has no block or no inode left for another.
func fill(t *testing.T, dir string, content []byte) {
	for {
		f, err := os.CreateTemp(dir, "filler")
		if err == nil {
			_, err = f.Write(content)
			require.NoError(t, f.Close())
		}
		if err != nil {
			require.ErrorIs(t, err, unix.ENOSPC)
			return
		}
	}
}
