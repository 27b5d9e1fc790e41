package testenv

import (
	"context"
	"errors"
	"io/fs"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// Need declares a requirement that a fixture has tested: err is the result of the test,
// nil if the requirement is met.
func Need(t testing.TB, what string, err error) {
	t.Helper()
	if errors.Is(err, errors.ErrUnsupported) {
		requirement{what: what, remedy: useOtherKernel}.unmet(t, err)
	} else if err != nil {
		requirement{what: what, remedy: becomeRoot}.unmet(t, err)
	}
}

// Namespaces is what [Root] and [NetAdmin] need.
const Namespaces = "root or a user namespace (unshare -rnm)"

// SecondUser declares that the test acts as another user, whom an ordinary user's namespace doesn't have.
func SecondUser(t testing.TB) {
	t.Helper()
	Root(t)
	Need(t, "a second user", os.Chown(t.TempDir(), 65534, 65534))
}

// UserNamespaces declares that a program of the test creates a user namespace, which a machine may forbid to everyone
// or to all but root. The arguments are the start of that program's command line, such as a setpriv.
func UserNamespaces(t testing.TB, through ...string) {
	t.Helper()
	probe := slices.Concat(through, []string{Tool(t, "unshare"), "-rnm", "true"})
	Need(t, "user namespaces", exec.Command(probe[0], probe[1:]...).Run())
}

// RealTempDir is t.TempDir without symbolic links, for a test that expects to see the path again after it was resolved.
func RealTempDir(t testing.TB) string {
	t.Helper()
	dir, err := filepath.EvalSymlinks(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

// isolated reports whether no link but the loopback interface is up, as after "unshare -rnm".
func isolated() bool {
	links, err := net.Interfaces()
	for _, link := range links {
		if link.Flags&(net.FlagUp|net.FlagLoopback) == net.FlagUp {
			return false
		}
	}
	return err == nil
}

// LoopbackUp prepares for tests with servers on 127.0.0.1. After "unshare -rnm" the loopback interface is down.
// It ignores errors, because those tests then report that they cannot connect.
func LoopbackUp() {
	conn, err := nl.Open()
	if err != nil {
		return
	}
	defer conn.Close()

	if lo, err := conn.Link("lo"); err == nil && isolated() {
		_ = conn.SetUp(lo)
	}
}

// Downloads declares that a go command, whose output is given, may have needed modules that are not cached.
// A failed download counts as an unmet requirement only if the process has no network at all.
func Downloads(t testing.TB, output string) {
	t.Helper()
	if strings.Contains(output, "dial tcp") && isolated() {
		Need(t, "a network to download modules", errors.New(output))
	}
}

// kernelTier skips a test of the kernel tier when only the unit tier is requested ("go
// test -short"), even with CI=true.
func kernelTier(t testing.TB) {
	t.Helper()
	if testing.Short() {
		t.Skip("the kernel tier is not asked for (-short)")
	}
}

// Tool returns the path of an executable that the test runs, from PATH or the
// system directories that an ordinary user's PATH may lack.
func Tool(t testing.TB, name string) string {
	t.Helper()
	if path, err := exec.LookPath(name); err == nil {
		return path
	}
	for _, dir := range []string{"/usr/local/sbin", "/usr/sbin", "/sbin"} {
		if path, err := exec.LookPath(filepath.Join(dir, name)); err == nil {
			return path
		}
	}
	requirement{"the executable " + strconv.Quote(name), installProgram, name}.unmet(t, "it is not installed")
	return ""
}

// Everything reports whether tests run all their cases: with CI=true, or with
// CNIKIT_SCALE set ("make soak", or 1 by hand). Otherwise a long test runs only the part
// that finds frequent mistakes, and guests are not booted, so that "make test" ends
// within minutes.
func Everything(t testing.TB) bool {
	t.Helper()
	return os.Getenv("CI") == "true" || os.Getenv("CNIKIT_SCALE") != ""
}

// Long declares that a test or a subtest takes too long for "make test". It is skipped unless [Everything] runs.
func Long(t testing.TB) {
	t.Helper()
	if !Everything(t) {
		t.Skip("the test is long: it runs with CNIKIT_SCALE=1 or CI=true")
	}
}

// Soak skips a test that is too long even for CI, unless CNIKIT_SCALE is above 1. The part of "make soak" that runs
// it has the given name.
func Soak(t testing.TB, part string) {
	t.Helper()
	if Scale(t, 1) == 1 {
		t.Skipf("the test is very long: it runs with make soak-%s", part)
	}
}

// Scale returns n times the environment variable CNIKIT_SCALE, which is 1 by default:
// the number of rounds or seeds of a test that finds more the longer it runs. "make
// soak" sets the variable.
func Scale(t testing.TB, n int) int {
	t.Helper()
	text := os.Getenv("CNIKIT_SCALE")
	if text == "" {
		return n
	}
	scale, err := strconv.Atoi(text)
	if err != nil || scale < 1 {
		t.Fatalf("CNIKIT_SCALE=%q: is not a number of at least 1; leave it out for 1", text)
	}
	return n * scale
}

// Feature is a kind of link that a kernel may lack (not built, or the module cannot be
// loaded).
type Feature string

// These are the features that tests need.
const (
	Bridge  Feature = "bridge"
	Dummy   Feature = "dummy"
	IFB     Feature = "ifb"
	IPVLAN  Feature = "ipvlan"
	MACVLAN Feature = "macvlan"
	Netkit  Feature = "netkit"
	Veth    Feature = "veth"
	VLAN    Feature = "vlan"
	VRF     Feature = "vrf"
	VXLAN   Feature = "vxlan"

	WireGuard Feature = "wireguard"
)

// Kernel declares that the test needs these features of the kernel. Each is tested in a temporary network namespace,
// which needs capabilities: Kernel implies [NetAdmin].
func Kernel(t testing.TB, features ...Feature) {
	t.Helper()
	NetAdmin(t)
	for _, f := range features {
		Need(t, "the kernel's "+string(f), Probe(f))
	}
}

// Closed fails the test for each exported method of a closed handle that does not return
// an error which matches [fs.ErrClosed]; it does not call the methods in exempt. It
// calls each method with zero values where these are not nil, and again with the args
// that have the types of its parameters: the method must not fail because of its
// arguments.
func Closed(t testing.TB, handle any, exempt []string, args ...any) {
	t.Helper()
	v := reflect.ValueOf(handle)
	for i := range v.NumMethod() {
		method := v.Type().Method(i).Name
		if slices.Contains(exempt, method) {
			continue
		}
		for _, zero := range []bool{true, false} {
			given := arguments(t.Context(), v.Method(i).Type(), args, zero)
			results := v.Method(i).Call(given)
			if len(results) == 0 {
				t.Errorf("%s of a closed handle cannot report that it is closed", method)
				break
			}
			err, _ := reflect.TypeAssert[error](results[len(results)-1])
			if !errors.Is(err, fs.ErrClosed) {
				t.Errorf("%s of a closed handle, called with %v, returned %v, which does not match fs.ErrClosed",
					method, given, err)
			}
		}
	}
}

// arguments returns the first of the values of each type, or else zero; with zero, values replace only nil.
func arguments(ctx context.Context, fn reflect.Type, values []any, zero bool) (given []reflect.Value) {
	for i := range fn.NumIn() {
		want := fn.In(i)
		if fn.IsVariadic() && i == fn.NumIn()-1 {
			if zero {
				break
			}
			want = want.Elem()
		}
		nilable := want.Kind() == reflect.Pointer || want.Kind() == reflect.Interface
		first := slices.IndexFunc(values, func(v any) bool { return reflect.TypeOf(v).AssignableTo(want) })
		switch {
		case want == reflect.TypeFor[context.Context]():
			given = append(given, reflect.ValueOf(ctx))
		case first < 0 || zero && !nilable:
			given = append(given, reflect.Zero(want))
		default:
			given = append(given, reflect.ValueOf(values[first]))
		}
	}
	return given
}
