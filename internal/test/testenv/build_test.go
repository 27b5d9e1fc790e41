package testenv_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestAnEditOfABuiltProgramEndsTheCachedResult(t *testing.T) {
	testenv.Long(t)
	root, err := filepath.Abs("../../..")
	require.NoError(t, err)
	sums, err := os.ReadFile(filepath.Join(root, "go.sum"))
	require.NoError(t, err)

	dir, past := t.TempDir(), time.Now().Add(-time.Hour)
	write := func(name, content string) {
		path := filepath.Join(dir, name)
		require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
		require.NoError(t, os.WriteFile(path, []byte(content), 0o600))
		require.NoError(t, os.Chtimes(path, past, past)) // a result that depends on a new file is never cached
	}
	goTest := func() string {
		cmd := exec.CommandContext(t.Context(), "go", "test", "-C", dir+"/app", "-mod=mod", "-vet=off", ".")
		cmd.Env = append(cmd.Environ(), "CGO_ENABLED=0", "GOSUMDB=off")
		out, err := cmd.CombinedOutput()
		require.NoError(t, err, "%s", out)
		return string(out)
	}

	write("lib/go.mod", "module example.com/lib")
	write("lib/lib.go", "package lib")
	write("app/go.sum", string(sums))
	write("app/go.mod", `module example.com/app
		go 1.25.0
		replace example.com/lib => ../lib
		replace github.com/cnikit/cnikit => `+strconv.Quote(root))
	write("app/cmd/app/data/text", "")
	write("app/cmd/app/main.go", `package main; import (_ "embed"; _ "example.com/lib"); func main() {}`+
		"\n//go:embed data/text\nvar text string")
	write("app/app_test.go", `package app; import ("testing"; "github.com/cnikit/cnikit/cni/cnitest")
		func Test(t *testing.T) { cnitest.Build(t, "./cmd/app") }`)
	out, err := exec.CommandContext(t.Context(), "go", "list", "-C", dir+"/app", "-mod=mod", "-deps", "-test", "./...").
		CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.NoError(t, os.Chtimes(dir+"/app/go.mod", past, past))
	goTest()

	for name, content := range map[string]string{
		"app/cmd/app/new.go": "package main", "app/cmd/app/data/text": "edited", "lib/lib.go": "package lib // edited",
	} {
		require.Contains(t, goTest(), "(cached)")
		write(name, content)
		require.NotContains(t, goTest(), "(cached)", name)
	}
}
