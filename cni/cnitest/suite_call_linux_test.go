package cnitest_test

import (
	"bytes"
	"context"
	"debug/elf"
	"encoding/binary"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// linked returns an executable for a machine whose loader does not exist.
func linked(t *testing.T, machine elf.Machine) string {
	t.Helper()
	const loader = "/nowhere/ld.so\x00"
	header := elf.Header64{
		Ident: [elf.EI_NIDENT]byte{0x7f, 'E', 'L', 'F', byte(elf.ELFCLASS64), byte(elf.ELFDATA2LSB), byte(elf.EV_CURRENT)},
		Type:  uint16(elf.ET_EXEC), Machine: uint16(machine), Version: uint32(elf.EV_CURRENT), Phoff: 64,
		Ehsize: 64, Phentsize: 56, Phnum: 1,
	}
	program := elf.Prog64{Type: uint32(elf.PT_INTERP), Off: 64 + 56, Filesz: uint64(len(loader))}
	var file bytes.Buffer
	require.NoError(t, binary.Write(&file, binary.LittleEndian, header))
	require.NoError(t, binary.Write(&file, binary.LittleEndian, program))
	return file.String() + loader
}

// TestPluginThatCannotBeExecuted checks that the message names the file, the reason and the
// fix, for the plugin and for an earlier plugin, and that no files remain.
func TestPluginThatCannotBeExecuted(t *testing.T) {
	testenv.NetAdmin(t)
	machine := map[string]elf.Machine{"amd64": elf.EM_X86_64, "arm64": elf.EM_AARCH64}[runtime.GOARCH]
	for name, c := range map[string]struct{ content, want string }{
		"no interpreter": {
			"#!/nowhere/python -u\n",
			"the interpreter /nowhere/python",
		},
		"bad interpreter": {"#!/etc/passwd\n", "this user may not execute it"},
		"CR LF": {
			"#!/bin/sh\r\nexit 0\r\n",
			`it has CRLF line endings, so its #! line names the interpreter "/bin/sh\r"`,
		},
		"no first line": {
			"echo {}\n", "it is not an executable file and does not name an interpreter; begin it with #!/bin/sh, or the like",
		},
		"another machine": {
			linked(t, elf.EM_68K), "it was built for another architecture; build it for GOARCH=" + runtime.GOARCH,
		},
		"no loader": {
			linked(t, machine), "its dynamic loader is missing; link it statically (in Go with CGO_ENABLED=0)",
		},
	} {
		t.Run(name, func(t *testing.T) {
			dir, tmp := testenv.RealTempDir(t), t.TempDir()
			t.Setenv("TMPDIR", tmp)
			require.NoError(t, os.WriteFile(filepath.Join(dir, "lost"), []byte(c.content), 0o755))
			want := filepath.Join(dir, "lost") + " cannot be executed: " + c.want
			for role, target := range map[string]cnitest.Target{
				"the plugin": {Config: []byte(`{"type": "lost"}`), Path: []string{dir}},
				"one before": {
					Plugin: "passing", Handler: passing(), Path: []string{dir}, Profile: cnitest.ProfileChained,
					Config: []byte(`{"plugins": [{"type": "lost"}, {"type": "passing"}]}`),
				},
			} {
				_, err := cnitest.Examine(t.Context(), target, cnitest.Options{})
				require.ErrorContains(t, err, want, role)
			}
			left, err := os.ReadDir(tmp)
			require.NoError(t, err)
			require.Empty(t, left)
		})
	}
}

// TestLinkToUnusableFile checks that the message names the target of the link, which
// has to be repaired.
func TestLinkToUnusableFile(t *testing.T) {
	testenv.NetAdmin(t)
	dir, links := testenv.RealTempDir(t), testenv.RealTempDir(t)
	file := filepath.Join(dir, "mine-amd64")
	require.NoError(t, os.WriteFile(file, []byte("#!/nowhere/sh\n"), 0o755))
	relative, err := filepath.Rel(links, file)
	require.NoError(t, err)
	for _, to := range []string{file, relative} {
		link := filepath.Join(links, "mine")
		require.NoError(t, os.Symlink(to, link))
		_, err := cnitest.Examine(t.Context(),
			cnitest.Target{Config: []byte(`{"type": "mine"}`), Path: []string{links}}, cnitest.Options{})
		require.ErrorContains(t, err, file+" cannot be executed", to)
		require.NoError(t, os.Remove(link))
	}
}

// TestPluginThatStopsBeingExecutable uses a plugin that fails after a successful VERSION: the
// case reports it.
func TestPluginThatStopsBeingExecutable(t *testing.T) {
	testenv.NetAdmin(t)
	testenv.Tool(t, "sh")
	for first, want := range map[string]string{
		`printf '#!/nowhere/sh\n' >'DIR/new'; chmod +x 'DIR/new'; mv 'DIR/new' 'DIR/spoiled'`: "DIR/spoiled cannot be " +
			"executed: the interpreter /nowhere/sh in its #! line does not exist; install it, or use another: " +
			"fork/exec DIR/spoiled: no such file or directory",
		`rm 'DIR/spoiled'`: `no executable "spoiled" in DIR`, // which CNI_PATH and the target have, and which is named once
	} {
		dir := testenv.RealTempDir(t)
		spoiled := &cnitest.Scripted{Replies: map[cni.Command]cnitest.Reply{cni.CommandVersion: {
			Stdout: `{"cniVersion": "1.0.0", "supportedVersions": ["1.0.0"]}`, First: strings.ReplaceAll(first, "DIR", dir),
		}}}
		require.NoError(t, spoiled.Install(dir, "spoiled"))
		r, err := cnitest.Examine(t.Context(), cnitest.Target{Config: []byte(`{"type": "spoiled"}`), Path: []string{dir}},
			cnitest.Options{Run: "^(protocol/result|del/succeeds)$"})
		require.NoError(t, err)
		require.Equal(t, cnitest.FailedToRun, r.Verdict())
		require.Equal(t, strings.ReplaceAll(want, "DIR", dir), r.Outcomes[0].Reason)
	}
}

// careless leaves a mount of a foreign directory in its own directory, and a process without
// open files of its caller.
const careless = `#!/bin/sh
config=$(cat)
case $CNI_COMMAND in
VERSION) echo '{"cniVersion": "1.0.0", "supportedVersions": ["1.0.0"]}' ;;
ADD)
	dir=$(echo "$config" | sed 's/.*"dataDir":"\([^"]*\)".*/\1/')
	mkdir -p "$dir/a mount"
	mount --bind "$FOREIGN" "$dir/a mount"
	setsid sleep 600 > /dev/null 2>&1 < /dev/null &
	echo $! > "$FOREIGN/pid"
	echo '{"cniVersion": "1.0.0", "ips": [{"address": "10.1.2.3/24"}]}'
	;;
esac
`

// TestCleansUpAfterCarelessPlugins checks that the content of a mounted directory is not
// removed with the directory of a case, and that the plugin's processes end.
func TestCleansUpAfterCarelessPlugins(t *testing.T) {
	testenv.Root(t)
	testenv.Tool(t, "setsid")
	dir, foreign := t.TempDir(), t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, "careless"), []byte(careless), 0o755))
	require.NoError(t, os.WriteFile(filepath.Join(foreign, "precious"), nil, 0o600))
	report, err := cnitest.Examine(t.Context(), cnitest.Target{
		Config: []byte(`{"name": "net", "type": "careless", "dataDir": "{{dir}}"}`),
		Path:   []string{dir}, Env: []string{"FOREIGN=" + foreign},
	}, cnitest.Options{Run: "^del/succeeds$"})
	require.NoError(t, err)
	require.Len(t, report.Outcomes, 1)

	require.FileExists(t, filepath.Join(foreign, "precious"))
	mounts, err := os.ReadFile("/proc/self/mountinfo")
	require.NoError(t, err)
	require.NotContains(t, string(mounts), `a\040mount`)
	pid, err := os.ReadFile(filepath.Join(foreign, "pid"))
	require.NoError(t, err)
	comm, _ := os.ReadFile(fmt.Sprintf("/proc/%s/cmdline", strings.TrimSpace(string(pid)))) // of a zombie it is empty
	if len(comm) > 0 {
		_ = exec.Command("kill", strings.TrimSpace(string(pid))).Run()
	}
	require.Empty(t, string(comm), "the plugin's child process still runs")
}

// TestClosedNamespaceHasNoProcesses covers a namespace number that may have been reused.
func TestClosedNamespaceHasNoProcesses(t *testing.T) {
	testenv.NetAdmin(t)
	n, err := cnitest.NewNamespace()
	require.NoError(t, err)
	require.NoError(t, n.Close())
	_, err = n.EndProcesses(0)
	require.ErrorIs(t, err, os.ErrClosed)
}

// TestKillsOfAPluginThatHangs checks that a plugin that does not answer is not reported as a
// failure of the kit.
func TestKillsOfAPluginThatHangs(t *testing.T) {
	t.Parallel()
	testenv.NetAdmin(t)
	dir := t.TempDir()
	sign := filepath.Join(t.TempDir(), "hangs")
	hanging := "#!/bin/sh\n[ $CNI_COMMAND = VERSION ] || { : >" + sign + "; sleep 60; }\n" +
		`echo '{"cniVersion": "1.0.0", "supportedVersions": ["1.0.0"]}'` + "\n"
	require.NoError(t, os.WriteFile(filepath.Join(dir, "hanging"), []byte(hanging), 0o755))
	report, err := cnitest.ExamineHanging(t.Context(), cnitest.Target{
		Config: []byte(`{"name": "net", "type": "hanging"}`), Path: []string{dir},
	}, cnitest.Options{Run: "^(protocol/result|faults/killed-add)$"}, sign)
	require.NoError(t, err)
	require.Equal(t, []string{"protocol/result"}, verdicts(report, cnitest.Broken))
	require.Contains(t, skipped(report, "faults/killed-add"), "needs hanging ADD to work, and it hangs")
}

// TestPluginThatPrintsForEver checks that the plugin is ended at once, and named.
func TestPluginThatPrintsForEver(t *testing.T) {
	t.Parallel()
	for _, to := range []string{"1", "2"} {
		target := scriptTarget(t, "chatty", `[ $CNI_COMMAND = VERSION ] || exec yes '{"cniVersion": "1.0.0"}' >&`+to+`
			echo '{"cniVersion": "1.0.0", "supportedVersions": ["1.0.0"]}'`)
		report, err := cnitest.Examine(t.Context(), target,
			cnitest.Options{Run: "^(protocol/result|del/succeeds|faults/killed-add)$", Timeout: 10 * time.Minute})
		require.NoError(t, err)
		require.Less(t, report.Took, 5*time.Minute)
		require.Equal(t, []string{"protocol/result"}, verdicts(report, cnitest.Broken))
		for _, o := range report.Outcomes {
			require.Contains(t, o.Seen+o.Reason, "chatty printed more than 1 MB, and was killed", o.ID())
		}
	}
}

// scriptTarget returns a plugin as a shell script, which keeps state in $dir.
func scriptTarget(t *testing.T, name, script string) cnitest.Target {
	t.Helper()
	testenv.NetAdmin(t)
	testenv.Tool(t, "sh")
	dir := t.TempDir()
	const head = "#!/bin/sh\ndir=$(sed 's/.*\"dataDir\":\"\\([^\"]*\\)\".*/\\1/')\n"
	require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(head+script), 0o755))
	return cnitest.Target{
		Config: []byte(`{"type": "` + name + `", "dataDir": "{{dir}}"}`), Path: []string{dir}, Profile: cnitest.ProfileIPAM,
	}
}

// TestSetup checks that the command prepares the node of each case.
func TestSetup(t *testing.T) {
	testenv.Kernel(t, testenv.Bridge)
	testenv.Tool(t, "ip")
	target := scriptTarget(t, "needy", `case $CNI_COMMAND in
		VERSION) echo '{"cniVersion": "1.0.0", "supportedVersions": ["1.0.0"]}' ;;
		ADD) [ -e "$dir/ready" ] && ip link show br-needed >&2 &&
			echo '{"cniVersion": "1.0.0", "ips": [{"address": "10.1.2.3/24"}]}' ;;
		esac`)
	target.Setup = "touch {{dir}}/ready && ip link add br-needed type bridge; sleep 60 &"
	report, err := cnitest.Examine(t.Context(), target, cnitest.Options{Run: "^(protocol/result|add/after-del)$"})
	require.NoError(t, err)
	require.Len(t, verdicts(report, cnitest.Kept), 2, "%+v", report.Outcomes)

	target.Setup = "echo no such device >&2; false"
	_, err = cnitest.Examine(t.Context(), target, cnitest.Options{})
	require.ErrorContains(t, err, `prepare the node with "echo no such device >&2; false": exit status 1: no such device`)
}

// TestNameOfTheUplink covers scripts that do not expect an interface of the container's name
// on the host.
func TestNameOfTheUplink(t *testing.T) {
	testenv.Kernel(t, testenv.Bridge)
	testenv.Tool(t, "ip")
	target := scriptTarget(t, "simple", `case $CNI_COMMAND in
		VERSION) echo '{"cniVersion": "1.0.0", "supportedVersions": ["1.0.0"]}' ;;
		ADD) ip link add "$CNI_IFNAME" type bridge 2>/dev/null && ip link del "$CNI_IFNAME" &&
			echo '{"cniVersion": "1.0.0"}' ;;
		esac`)
	o := cnitest.Options{Run: "^protocol/result$"}
	report, err := cnitest.Examine(t.Context(), target, o)
	require.NoError(t, err)
	require.Equal(t, cnitest.Broken, report.Verdict())
	require.Len(t, report.Notes, 1)
	_, setup, found := strings.Cut(report.Notes[0], "-setup '")
	require.True(t, found, report.Notes)
	target.Setup, _, _ = strings.Cut(setup, "'")
	report, err = cnitest.Examine(t.Context(), target, o)
	require.NoError(t, err)
	require.Equal(t, cnitest.Kept, report.Verdict(), "%+v", report.Outcomes)
}

// TestKeep checks that the files and calls of a case with findings are kept.
func TestKeep(t *testing.T) {
	target := scriptTarget(t, "untidy", `case $CNI_COMMAND in
		VERSION) echo '{"cniVersion": "1.0.0", "supportedVersions": ["1.0.0"]}' ;;
		ADD) touch "$dir/$CNI_CONTAINERID"; echo '{"cniVersion": "1.0.0", "ips": [{"address": "10.1.2.3/24"}]}' ;;
		esac`)
	kept := t.TempDir()
	report, err := cnitest.Examine(t.Context(), target,
		cnitest.Options{Run: "^del/(succeeds|leaves-nothing)$", Keep: kept})
	require.NoError(t, err)
	require.Equal(t, []string{"del/leaves-nothing"}, verdicts(report, cnitest.Warned))
	dirs, err := filepath.Glob(filepath.Join(kept, "*"))
	require.NoError(t, err)
	require.Len(t, dirs, 1)
	require.Contains(t, report.Notes, "the files and calls of del/leaves-nothing are in "+dirs[0])
	left, err := filepath.Glob(filepath.Join(dirs[0], "state", "*"))
	require.NoError(t, err)
	require.Len(t, left, 2)
	calls, err := os.ReadFile(filepath.Join(dirs[0], "calls.txt"))
	require.NoError(t, err)
	require.Contains(t, string(calls), "untidy DEL\nenvironment: [\"CNI_COMMAND=DEL\"")
	require.Contains(t, string(calls), `"prevResult":{`)
}

// TestSpecialFilesOfAPlugin covers a FIFO, which would block a reader for ever.
func TestSpecialFilesOfAPlugin(t *testing.T) {
	testenv.NetAdmin(t)
	dir, state := t.TempDir(), t.TempDir()
	require.NoError(t, syscall.Mkfifo(filepath.Join(state, "fifo"), 0o600))
	listener, err := net.Listen("unix", filepath.Join(state, "socket"))
	require.NoError(t, err)
	defer listener.Close()
	const plain = "#!/bin/sh\n" +
		`[ $CNI_COMMAND = DEL ] || echo '{"cniVersion": "1.0.0", "supportedVersions": ["1.0.0"], "ips": []}'` + "\n"
	require.NoError(t, os.WriteFile(filepath.Join(dir, "plain"), []byte(plain), 0o755))
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	done := make(chan *cnitest.Report, 1)
	go func() {
		report, _ := cnitest.Examine(ctx, cnitest.Target{
			Config: []byte(`{"name": "net", "type": "plain"}`), Path: []string{dir},
			Profile: cnitest.ProfileIPAM, Dirs: []string{state},
		}, cnitest.Options{Run: "^del/succeeds$|^faults/state-torn$|^del/leaves"})
		done <- report
	}()
	select {
	case report := <-done:
		for _, o := range report.Outcomes {
			require.NotEqual(t, cnitest.FailedToRun, o.Verdict, "%s: %s", o.ID(), o.Reason)
		}
		require.NotEmpty(t, report.Outcomes)
	case <-ctx.Done():
		t.Fatal("it hangs")
	}
}
