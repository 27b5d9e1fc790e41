// Package plugintest has the fixtures that the tests of this module's CNI plugins share.
package plugintest

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// RequireCode fails the test unless err has a [cni.Error] with the code, whose text contains the words.
func RequireCode(t testing.TB, err error, code cni.Code, words ...string) {
	t.Helper()
	var e *cni.Error
	if !errors.As(err, &e) || e.Code != code {
		t.Fatalf("want a cni.Error with code %d, have %#v: %v", code, e, err)
	}
	for _, word := range words {
		if !strings.Contains(e.Error(), word) {
			t.Fatalf("the error lacks %q: %v", word, e)
		}
	}
}

// Path returns a CNI_PATH with programs of examples/bridge-vxlan. A program is "DIR", or "TYPE=DIR" for another name.
func Path(t testing.TB, programs ...string) []string {
	t.Helper()
	dir := t.TempDir()
	for _, program := range programs {
		name, source, renamed := strings.Cut(program, "=")
		if !renamed {
			source = name
		}
		built := testenv.Build(t, "github.com/cnikit/cnikit/examples/bridge-vxlan/"+source)
		if err := os.Symlink(built, filepath.Join(dir, name)); err != nil {
			t.Fatal(err)
		}
	}
	return []string{dir}
}

// Conform runs the conformance kit strictly. Only the cases that match short run, unless [testenv.Everything] does.
func Conform(t *testing.T, target cnitest.Target, short string, kills int) {
	t.Helper()
	o := cnitest.Options{Strict: true, Parallel: true, Kills: testenv.Scale(t, kills)}
	if !testenv.Everything(t) {
		o.Run = short
	}
	cnitest.Run(t, target, o)
}
