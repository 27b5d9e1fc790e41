// Command broken is a CNI plugin with one fault, for tests of the conformance kit. Under
// the names broken-chained, broken-bridge and broken-ipam it is a correct plugin of that
// kind; the fault in the environment variable FAULT breaks one rule of the specification,
// and no other as far as rules are independent. With the argument "faults" it lists the
// faults and the kinds of plugin that have them.
//
// It is for the tests of package cnitest: the case about a rule must find the fault that
// breaks the rule.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
)

// variable is the environment variable with the name of the fault.
const variable = "FAULT"

func main() {
	if len(os.Args) > 1 && os.Args[1] == "faults" {
		list(os.Stdout)
		return
	}

	ctx := context.Background() //nolint:forbidigo // the program's own
	os.Exit(run(ctx, filepath.Base(os.Args[0]), os.Environ(), os.Stdin, os.Stdout, os.Stderr))
}

func list(to io.Writer) {
	all := faults()
	for _, name := range slices.Sorted(maps.Keys(all)) {
		fmt.Fprintln(to, name, all[name].on)
	}
}

// call is one run of the plugin's process.
type call struct {
	env                   map[string]string
	stdin, stdout, stderr []byte
	exit                  int
}

// fault is a deliberate bug. Its hooks wrap the whole process, the handler, or the calls to a
// delegate; a nil hook changes nothing.
type fault struct {
	on string // the kind of plugin that has it: "bridge", "chained" or "ipam"

	process  func(c *call, serve func())
	handle   func(ctx context.Context, inv cni.Invocation, next cni.Handler) ([]byte, error)
	delegate func(ctx context.Context, plugin string, inv cni.Invocation, next cni.Executor) ([]byte, error)
}

// faults returns all faults, by the value of FAULT that selects them.
func faults() map[string]fault {
	all := map[string]fault{}
	for _, group := range []map[string]fault{
		protocolFaults(), versionFaults(), resultsFaults(), addFaults(), delFaults(), checkFaults(),
		statusFaults(), gcFaults(), leakFaults(),
		chainingFaults(), delegationFaults(), ipamFaults(), concurrencyFaults(), killFaults(),
		namespaceFaults(), interfaceFaults(), previousFaults(), delegateFaults(), stateFaults(),
	} {
		maps.Copy(all, group)
	}
	return all
}

// run serves one CNI call and returns the exit status. name is the executable's, and selects the kind of plugin. A
// fault of another kind is ignored, so a broken bridge can delegate to a correct IPAM plugin.
func run(ctx context.Context, name string, env []string, stdin io.Reader, stdout, stderr io.Writer) int {
	kind := strings.TrimPrefix(name, "broken-")
	c := &call{env: map[string]string{}}
	for _, entry := range env {
		key, value, _ := strings.Cut(entry, "=")
		c.env[key] = value
	}

	f := faults()[c.env[variable]]
	if f.on != kind {
		f = fault{}
	}
	handler, ok := f.plugin(kind)
	if !ok {
		fmt.Fprintf(stderr, "unknown plugin %q\n", name)
		return 2
	}

	var err error
	if c.stdin, err = io.ReadAll(stdin); err != nil {
		fmt.Fprintln(stderr, err)
		return 2
	}

	if f.process == nil {
		c.serve(ctx, handler)
	} else {
		f.process(c, func() { c.serve(ctx, handler) })
	}

	_, _ = stderr.Write(c.stderr)
	_, _ = stdout.Write(c.stdout)
	return c.exit
}

// serve calls the plugin without the changes of the fault.
func (c *call) serve(ctx context.Context, h cni.Handler) {
	var env []string
	for key, value := range c.env {
		env = append(env, key+"="+value)
	}

	var stdout, stderr bytes.Buffer
	c.exit = cni.Process{Env: env, Stdin: bytes.NewReader(c.stdin), Stdout: &stdout, Stderr: &stderr}.Run(ctx, h)
	c.stdout, c.stderr = stdout.Bytes(), stderr.Bytes()
}

func (c *call) command(commands ...cni.Command) bool {
	return slices.Contains(commands, cni.Command(c.env["CNI_COMMAND"]))
}

// fail makes the call fail with an error document.
func (c *call) fail(code cni.Code, format string, args ...any) {
	c.answer(map[string]any{"cniVersion": c.version(), "code": code, "msg": fmt.Sprintf(format, args...)})
	c.exit = 1
}

// object is a JSON object; nil if the text is not an object.
type object map[string]json.RawMessage

func parse(text []byte) (o object) {
	decode(text, &o)
	return o
}

func (o object) text(key string) (s string) {
	decode(o[key], &s)
	return s
}

func (o object) set(key string, value any) { o[key] = marshal(value) }

// decode does not change the target if the text is invalid.
func decode(text []byte, target any) { _ = json.Unmarshal(text, target) }

// marshal encodes values that can always be encoded.
func marshal(value any) []byte {
	text, _ := json.Marshal(value)
	return text
}

func (c *call) config() object { return parse(c.stdin) }

func (c *call) configure(key string, value any) {
	if config := c.config(); config != nil {
		config.set(key, value)
		c.stdin = marshal(config)
	}
}

func (c *call) version() string { return c.config().text("cniVersion") }

// answer replaces the output of the call.
func (c *call) answer(document any) { c.stdout = append(marshal(document), '\n') }

// failed returns the error that the call printed, nil if it succeeded.
func (c *call) failed() object {
	if c.exit == 0 {
		return nil
	}
	return parse(c.stdout)
}

// dataDir returns the directory in which the configured plugin stores its files.
func dataDir(inv cni.Invocation) string {
	var config struct {
		DataDir string `json:"dataDir"`
		IPAM    struct {
			DataDir string `json:"dataDir"`
		} `json:"ipam"`
	}
	decode(inv.Config, &config)
	return config.DataDir + config.IPAM.DataDir
}

// previous returns the prevResult of a request, or nil.
func previous(inv cni.Invocation) *cni.Result {
	config := parse(inv.Config)
	if config["prevResult"] == nil {
		return nil
	}

	result, err := cni.ParseResult(config["prevResult"], config.text("cniVersion"))
	if err != nil {
		return nil
	}
	return result
}

// with returns the request with another value for a key of the configuration; nil removes
// the key.
func with(inv cni.Invocation, key string, value any) cni.Invocation {
	config := parse(inv.Config)
	if value == nil {
		delete(config, key)
	} else {
		config.set(key, value)
	}
	inv.Config = marshal(config)
	return inv
}
