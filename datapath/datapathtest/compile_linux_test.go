package datapathtest_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// The source includes <linux/bpf.h>. The stand-in for libbpf's header counts only on a machine without libbpf.
func TestAnExtensionServesACompiledObject(t *testing.T) {
	testenv.BPF(t)
	object := datapathtest.CompileObject(t, "testdata/meter.c", "-idirafter", "../testdata/include")

	prepare := func(context.Context, *extension.Request) (extension.Answer, error) {
		return extension.Answer{Hooks: []extension.Hook{{Entrypoint: "from_pod", Kind: datapath.Pre, Program: "count"}}}, nil
	}
	extensiontest.Run(t, extensiontest.Subject{
		Attachments: []extension.Attachment{extensiontest.AgentDatapath(extension.Pod)}, SkipPlain: true,
		Serve: func(ctx context.Context, socket string) error {
			return extension.Serve(ctx, extension.Server{Socket: socket, Object: object, Prepare: prepare})
		},
	})
}

// A failing test records its failure instead of reporting it.
type failing struct {
	testing.TB
	message string
}

func (f *failing) Fatalf(format string, args ...any) {
	f.message = fmt.Sprintf(format, args...)
	runtime.Goexit()
}

func TestACompileErrorHasTheMessageOfClang(t *testing.T) {
	testenv.Tool(t, "clang")
	source := filepath.Join(t.TempDir(), "typo.c")
	require.NoError(t, os.WriteFile(source, []byte("int hook(void) { return verdict; }\n"), 0o600))

	test, done := &failing{TB: t}, make(chan struct{})
	go func() {
		defer close(done)
		datapathtest.CompileObject(test, source)
	}()
	<-done
	assert.Contains(t, test.message, "typo.c:1:25: error: use of undeclared identifier 'verdict'")
}
