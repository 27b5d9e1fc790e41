package agent_test

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/internal/codes"
)

func TestExtensionsOnAHostWithoutAUsableBPFFS(t *testing.T) {
	long(t)
	for name, c := range map[string]struct{ cover, code, policy string }{
		"no bpffs":             {"mount -t tmpfs none", codes.BPFFSMissing, "Eventually"},
		"no bpffs with Always": {"mount -t tmpfs none", codes.BPFFSMissing, "Always"},
		"read-only bpffs":      {"mount -t bpf -o ro bpf", codes.ExtensionsUnavailable, "BestEffort"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h, dir := newHost(t), extensiontest.BPFFS(t)
			h.startInMounts(t, c.cover+" "+dir, h.prepareExtension(t, dir+"/agent", "-extension-policy", c.policy)...)
			h.awaitFinding(t, finding{Code: c.code})
			h.awaitPlugins(t)

			web, brief := h.newPod(t, "web"), h.newPod(t, "brief")
			if c.policy == "Always" {
				require.Equal(t, cni.CodeTryAgain, cni.AsError(web.add(t)).Code)
			} else {
				require.NoError(t, errors.Join(web.add(t), web.check(t), brief.add(t), brief.del(t)))
			}

			h.runInAgent(t, "umount "+dir)
			h.awaitHooks(t, extension.Attached, "overlay", "device")
			if c.policy == "Always" {
				require.NoError(t, web.add(t))
			}
			require.Len(t, h.awaitHooks(t, extension.Attached, "pod/web/eth0"), 3)
			h.awaitNoFinding(t, finding{Text: []string{"extension"}})
			h.stop(t)
		})
	}
}

func TestExtensionsWithoutTheirCgroup(t *testing.T) {
	long(t)
	root := extensiontest.BPFFS(t) + "/agent"
	h, cgroup := newHost(t), newCgroup(t)
	require.NoError(t, os.Remove(cgroup))

	h.startWithExtension(t, root, "-extension-cgroup", cgroup, "-extension-policy=Always")
	h.awaitFinding(t, finding{Code: codes.EntrypointsNotAttached, Subject: "socket", Text: []string{cgroup}})
	h.awaitPlugins(t)
	h.addPod(t, "web")

	// Once the cgroup exists, the agent attaches without a restart.
	require.NoError(t, os.Mkdir(cgroup, 0o755))
	h.awaitHooks(t, extension.Attached, "socket")

	for i, name := range []string{"connect4", "cil_sock4_connect"} {
		extensiontest.Start(t, h.path("x", "guard", extension.SocketName), (&extensiontest.Extension{
			Hooks: []extension.Hook{{Entrypoint: name, Kind: datapath.Pre, Name: name}},
		}).Serve)
		h.awaitHookGeneration(t, extension.Attached, 2+i, "socket")
	}
	h.awaitNoFinding(t, finding{Text: []string{cgroup}})
}

func TestPodsStartWhileTheAgentCannotServe(t *testing.T) {
	long(t)
	h := newHost(t, nodeA())
	h.put(t, "leases/.cnikit-agent", "")

	h.start(t, h.pluginFlags(t, "-serve=ipam,notices")...)
	h.awaitFinding(t, finding{Code: codes.PartFailed, Subject: "-serve"})
	awaitFileText(t, h.conflist(), "agent.sock", 0)
	web := h.addPod(t, "web")

	require.NoError(t, os.Remove(h.path("leases", ".cnikit-agent")))
	h.awaitNoFinding(t, finding{Code: codes.PartFailed, Subject: "-serve"})
	awaitFileText(t, h.conflist(), "agent.sock", 1)
	require.NoError(t, web.del(t))
	require.Empty(t, h.leases(t))
}

// pinnedPrograms returns the IDs of the programs below a directory.
func pinnedPrograms(t *testing.T, root string) (ids []ebpf.ProgramID) {
	pins, err := filepath.Glob(root + "/attachments/*/*/programs/*")
	require.NoError(t, err)
	for _, pin := range pins {
		program, err := ebpf.LoadPinnedProgram(pin, nil)
		require.NoError(t, err)
		info, err := program.Info()
		require.NoError(t, errors.Join(err, program.Close()))
		id, _ := info.ID()
		ids = append(ids, id)
		require.Regexp(t, "^(from|to)_", info.Name, "an agent without bpffs recognizes the programs by their names")
	}
	require.NotEmpty(t, ids)
	return ids
}

// Each pod sees the node's bpffs at another path, or not at all.
func TestPinsGoWithTheirFlag(t *testing.T) {
	long(t)
	at := func(bpffs string) string {
		return fmt.Sprintf("mount -t tmpfs none /sys/fs; mkdir /sys/fs/bpf; mount --bind %q /sys/fs/bpf", bpffs)
	}
	uninstall := func(t *testing.T, h *host, script string) error {
		return h.prepareInMounts(t, script, "uninstall", "-conf-dir", h.path("net.d"),
			"-status-file", h.statusFile(), "-bin-dir=", "-data-dir", h.path("leases")).Run()
	}
	for name, remove := range map[string]func(t *testing.T, h *host, bpffs, link string){
		"by an agent with another view": func(t *testing.T, h *host, bpffs, link string) {
			h.startInMounts(t, at(bpffs))
			awaitNoFile(t, link)
		},
		"by uninstall after an agent without bpffs": func(t *testing.T, h *host, bpffs, _ string) {
			h.startInMounts(t, at(t.TempDir()))
			h.awaitFinding(t, finding{Text: []string{"eBPF programs", "/sys/fs/bpf"}})
			h.stop(t)
			require.Error(t, uninstall(t, h, at(t.TempDir())))
			require.NoError(t, uninstall(t, h, at(bpffs)), h.log())
		},
		"by uninstall without the link": func(t *testing.T, h *host, bpffs, link string) {
			require.NoError(t, os.Remove(link))
			require.NoError(t, uninstall(t, h, at(bpffs)), h.log())
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h, bpffs := newHost(t), extensiontest.BPFFS(t)
			root, link := bpffs+"/cnikit", h.path("leases", ".cnikit-agent", "cnikit", "bpf")
			h.startWithExtension(t, root)
			h.awaitHooks(t, extension.Attached, "overlay", "device")
			h.stop(t)

			programs := pinnedPrograms(t, root)
			require.NoError(t, errors.Join(os.Remove(link), os.Symlink("/host/bpf/cnikit", link))) // as with the component

			remove(t, h, bpffs, link)
			require.NoDirExists(t, root)
			require.Eventually(t, func() bool {
				return !slices.ContainsFunc(programs, func(id ebpf.ProgramID) bool {
					program, err := ebpf.NewProgramFromID(id)
					return err == nil && program.Close() == nil
				})
			}, patience, step)
		})
	}
}

func TestPinsOfAPodThatEndedWithoutAHost(t *testing.T) {
	t.Parallel()
	root := extensiontest.BPFFS(t) + "/agent"
	h := newHost(t)
	flags := h.prepareExtension(t, root, "-extension-points=pod")
	h.start(t, flags...)
	h.awaitPlugins(t)
	web := h.addPod(t, "web")
	h.addPod(t, "stays")

	h.stop(t)
	h.startInMounts(t, "mount -t tmpfs none "+filepath.Dir(root), flags...)
	h.awaitFinding(t, finding{Code: codes.BPFFSMissing})
	h.awaitPlugins(t)
	require.NoError(t, web.del(t))

	h.runInAgent(t, "umount "+filepath.Dir(root))
	require.Eventually(t, func() bool {
		left, err := attach.List(root + "/attachments")
		return err == nil && len(left) == 1 && left[0].Name == "pod/stays/eth0"
	}, patience, step)
}

func TestUninstallAfterOptionsWereOnAndOff(t *testing.T) {
	long(t)
	root := extensiontest.BPFFS(t) + "/agent"
	h := newHost(t)
	h.do(t, "tc qdisc add dev eth0 clsact") // hooks need it before Linux 6.6, and leave it for other tools
	before := h.state(t)

	h.startWithExtension(t, root, "-serve=ipam,notices", "-gc-interval=1s", "-check-interval=1s", "-probe-interval=1s",
		"-extension-points=pod,overlay,device,xdp")
	h.awaitPlugins(t)
	queued, lost := h.addPod(t, "queued"), h.addPod(t, "lost")

	h.kill(t)
	require.NoError(t, errors.Join(queued.del(t), lost.ns.Remove()))
	h.awaitOutput(t, "ip link show master cni0", "master cni0", 0)

	h.sysAdmin = false // as in uninstall.yaml
	h.uninstall(t, exitOK)
	require.Empty(t, before.Diff(h.state(t)))
	require.NoDirExists(t, root)
	require.NoDirExists(t, h.path("leases", ".cnikit-agent"))
	require.Empty(t, h.lockFiles(t))
	for _, dir := range []string{h.run, h.path("bin"), h.path("net.d"), h.path("leases")} {
		require.NoError(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
			if err == nil && !entry.IsDir() && !strings.Contains(path, "/leases/cnikit/") &&
				!strings.Contains(path, "/leases/.cnikit/") {
				return fmt.Errorf("%s is left", path)
			}
			return err
		}))
	}
}
