package fromskel_test

import (
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/containernetworking/cni/pkg/skel"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// The output of a child process is text beside the result, and a child that continues
// to run does not delay the call.
func TestChildProcesses(t *testing.T) {
	shell := testenv.Tool(t, "sh")
	shown := stdout(t)
	var child *exec.Cmd
	f := funcs()
	f.Add = func(args *skel.CmdArgs) error {
		ready, readyWriter, err := os.Pipe()
		if err != nil {
			return err
		}
		defer ready.Close()
		child = exec.Command(shell, "-c", "echo from a child; echo >&3; exec 3>&-; exec sleep 60")
		child.Stdout, child.ExtraFiles = os.Stdout, []*os.File{readyWriter}
		err = child.Start()
		readyWriter.Close()
		if err != nil {
			return err
		}
		if _, err := io.ReadAll(ready); err != nil {
			return err
		}
		return printing(plainResult)(args)
	}
	out, err := handle(f, "ADD", plainConfig)
	require.Nil(t, err)
	assert.Equal(t, plainResult, out)
	assert.Equal(t, "from a child\n", shown())
	require.NoError(t, child.Process.Kill())
	_ = child.Wait()
}

// Text that is written to the descriptor is captured, not only text written to
// os.Stdout.
func TestDescriptor(t *testing.T) {
	shown := stdout(t)
	descriptor := int(os.Stdout.Fd())
	f := funcs()
	f.Add = func(*skel.CmdArgs) error {
		_, err := syscall.Write(descriptor, []byte(plainResult))
		return err
	}
	out, err := handle(f, "ADD", plainConfig)
	require.Nil(t, err)
	assert.Equal(t, plainResult, out)
	_, _ = syscall.Write(descriptor, []byte("after"))
	assert.Equal(t, "after", shown())
}

// stages returns the main functions of the plugin of docs/sdk/migrate-from-skel.md, by
// the name of the executable.
func stages() map[string]func() {
	return map[string]func(){
		"search-skel": mainWithSkel, "search-callbacks": mainWithCallbacks, "search-half-way": mainHalfWay,
		"search-typed": mainTyped,
	}
}

// The guide's function prints what the callback printed, and adds the handler's checks.
func TestExistingTestsReachTheHandler(t *testing.T) {
	testenv.NetAdmin(t)
	const prev = `"prevResult":{"cniVersion":"1.0.0","ips":[{"address":"10.0.0.5/24"}]}`
	args := &skel.CmdArgs{
		ContainerID: "dummy", Netns: newWorld(t).namespace, IfName: "eth0",
		StdinData: []byte(`{"cniVersion":"1.0.0","name":"lan","type":"search","search":["b.example"],` + prev + `}`),
	}

	printed := stdout(t)
	require.NoError(t, searchAdd(args))
	want := printed()

	printed = stdout(t)
	require.NoError(t, viaCnikit("ADD", args))
	require.NoError(t, viaCnikit("DEL", args))
	assert.JSONEq(t, want, printed())

	args.Netns = "/proc/self/ns/net"
	assert.ErrorContains(t, viaCnikit("ADD", args), "the plugin itself runs in")
}

// Each stage of the migration is a plugin with the same behavior.
func TestMigration(t *testing.T) {
	testenv.NetAdmin(t)
	w := newWorld(t)
	const prev = `"prevResult":{"cniVersion":"1.0.0","ips":[{"address":"10.0.0.5/24"}],"dns":{"search":["a.example"]}}`
	const head = `{"cniVersion":"1.0.0","name":"lan","type":"search","search":["b.example"]`
	const want = `{"cniVersion":"1.0.0","dns":{"search":["a.example","b.example"]},"ips":[{"address":"10.0.0.5/24"}]}`
	dir := t.TempDir()
	self, err := os.Executable()
	require.NoError(t, err)
	for stage := range stages() {
		require.NoError(t, os.Symlink(self, filepath.Join(dir, stage)))
		run := func(command, stdin string) outcome {
			x := w.call(testCase{command: command})
			return execute(t, dir, side(stage), call{env: x.env, stdin: stdin})
		}
		assert.Equal(t, outcome{documents: 1, version: "1.0.0", result: want}, run("ADD", head+`,`+prev+`}`), stage)
		assert.Equal(t, outcome{}, run("CHECK", head+`,"prevResult":`+want+`}`), stage)
		assert.Equal(t, outcome{}, run("DEL", head+`}`), stage)
		assert.Equal(t, 1, run("CHECK", head+`,`+prev+`}`).exit, stage)
		assert.Equal(t, 1, run("ADD", head+`}`).exit, stage)
	}
}
