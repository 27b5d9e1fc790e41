package plugin_test

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

var _ = flag.Bool("update", false, "rewrite the golden files")

const (
	document      = "../../docs/reference/plugins.md"
	documentBegin = "<!-- differences: begin (written by go test ./ipam/plugin -update) -->\n"
	documentEnd   = "<!-- differences: end -->"
)

// TestDifferences runs every command of the table with every configuration, each in a
// directory of its own with the same files, with host-local and with this plugin, and
// compares success, result, and the files afterwards. Each difference must be in the list,
// and each entry of the list must occur.
func TestDifferences(t *testing.T) {
	testenv.Long(t)
	ours, theirs := executables(t)
	var (
		mu    sync.Mutex
		found = map[*difference]bool{}
		group sync.WaitGroup
		slots = make(chan struct{}, 4)
	)
	for _, c := range setups {
		for _, command := range invocations {
			if strings.Contains(c.more, "runtimeConfig") && strings.Contains(command.more, "runtimeConfig") {
				continue // the document lists it once
			}
			group.Go(func() {
				slots <- struct{}{}
				defer func() { <-slots }()
				o := observed{setup: c, call: command, theirs: c.run(t, theirs, command), ours: c.run(t, ours, command)}
				if o.theirs.String() == o.ours.String() {
					return
				}
				d := classify(o)
				if d == nil {
					t.Errorf("%s: unknown difference\ntheirs: %v (%s)\nours:   %v (%s)",
						o.where(), o.theirs, o.theirs.detail, o.ours, o.ours.detail)
					return
				}
				mu.Lock()
				defer mu.Unlock()
				found[d] = true
			})
		}
	}
	group.Wait()
	for i := range differences {
		assert.True(t, found[&differences[i]], "no call differs in this any more, remove it: %s", differences[i].title)
	}
}

// setup is a configuration with the directory in which it is used.
type setup struct {
	name    string
	ipam    string            // members of the ipam object
	more    string            // members of the document
	version string            // of the protocol; default 1.1.0
	files   map[string]string // in the network's directory; default held
}

// held is the usual state of the directory: container a has an address of each family.
var held = map[string]string{
	"10.1.0.2": "a\r\neth0", "fd00::2": "a\r\neth0", "last_reserved_ip.0": "10.1.0.2",
	"last_reserved_ip.1": "fd00::2", "lock": "",
}

// call is one command.
type call struct {
	name    string
	command cni.Command
	id      string
	args    string
	netns   string // default: an existing one
	more    string // members of the document
	// vague means that the effect of host-local depends on the order of a map, so that the
	// state after a failure is not compared.
	vague bool
}

// outcome is the outcome of a command, as text.
type outcome struct {
	answer string // the result, "ok" or "error"
	files  string // that it changed, added or removed
	detail string // the error, which is not compared
}

func (o outcome) String() string {
	text := o.answer
	if o.files != "" {
		text += "; " + o.files
	}
	return text
}

// observed is a call with a difference.
type observed struct {
	setup
	call
	theirs, ours outcome
}

func (o observed) where() string { return o.call.name + ", " + o.setup.name }

// run executes a command in a directory of its own.
func (s setup) run(t *testing.T, e executable, c call) outcome {
	e.dataDir = filepath.Join(t.TempDir(), "networks")
	dir := filepath.Join(e.dataDir, "net")
	files := s.files
	if files == nil {
		files = held
	}
	s.lay(t, dir, files)
	cwd, err := os.Getwd()
	assert.NoError(t, err)
	members := []string{
		fmt.Sprintf(`"cniVersion":%q,"name":"net","type":"bridge"`, cmp.Or(s.version, "1.1.0")),
		fmt.Sprintf(`"ipam":{"type":"host-local","dataDir":%q%s}`,
			e.dataDir, prefixed(strings.ReplaceAll(s.ipam, "{{cwd}}", cwd))),
	}
	for _, more := range []string{s.more, c.more} {
		if more != "" {
			members = append(members, more)
		}
	}
	out, err := cni.Exec{}.Execute(t.Context(), e.name, cni.Invocation{
		Command: c.command, ContainerID: c.id, NetNS: cmp.Or(c.netns, e.netns), IfName: "eth0",
		Args: c.args, Path: []string{e.path}, Config: []byte("{" + strings.Join(members, ",") + "}"),
	})
	o := outcome{answer: "ok", files: changes(t, dir, files)}
	var failure *cni.Error
	switch {
	case errors.As(err, &failure):
		o.answer, o.detail = "error", fmt.Sprintf("code %d: %s", failure.Code, failure.Msg)
		if c.vague {
			o.files = ""
		}
	case err != nil:
		t.Errorf("%s, %s: %v", c.name, s.name, err)
	case c.command == cni.CommandAdd:
		o.answer = summary(t, out)
	}
	return o
}

func prefixed(members string) string {
	if members == "" {
		return ""
	}
	return "," + members
}

// lay writes files that are too old for incomplete leases; a name that ends in a slash is
// a directory.
func (s setup) lay(t *testing.T, dir string, files map[string]string) {
	if len(files) == 0 {
		return
	}
	assert.NoError(t, os.MkdirAll(dir, 0o755))
	old := time.Now().Add(-time.Hour)
	for name, content := range files {
		path := filepath.Join(dir, name)
		if strings.HasSuffix(name, "/") {
			assert.NoError(t, os.Mkdir(path, 0o755))
			continue
		}
		assert.NoError(t, os.WriteFile(path, []byte(content), 0o600))
		assert.NoError(t, os.Chtimes(path, old, old))
	}
}

// changes describes the changes in a directory since lay.
func changes(t *testing.T, dir string, before map[string]string) string {
	after := map[string]string{}
	entries, err := os.ReadDir(dir)
	if !os.IsNotExist(err) {
		assert.NoError(t, err)
	}
	for _, e := range entries {
		if e.IsDir() {
			after[e.Name()+"/"] = ""
			continue
		}
		data, err := os.ReadFile(filepath.Join(dir, e.Name()))
		assert.NoError(t, err)
		after[e.Name()] = string(data)
	}
	var list []string
	for _, name := range slices.Sorted(maps.Keys(before)) {
		if _, there := after[name]; !there {
			list = append(list, "removes "+name)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(after)) {
		content, was := before[name]
		switch {
		case was && content == after[name]:
		case strings.HasPrefix(name, "last_reserved_ip."):
			list = append(list, "notes "+after[name]+" as the last of set "+strings.TrimPrefix(name, "last_reserved_ip."))
		case after[name] == "":
			list = append(list, "creates "+name)
		default:
			list = append(list, fmt.Sprintf("gives %s to %s", name, strings.ReplaceAll(after[name], "\r\n", "/")))
		}
	}
	return strings.Join(list, ", ")
}

// summary renders the values of a result, without missing ones.
func summary(t *testing.T, out []byte) string {
	var r map[string]any
	assert.NoError(t, json.Unmarshal(out, &r), "%s", out)
	delete(r, "cniVersion")
	if dns, ok := r["dns"].(map[string]any); ok && len(dns) == 0 {
		delete(r, "dns")
	}
	var compact bytes.Buffer
	encoder := json.NewEncoder(&compact)
	encoder.SetEscapeHTML(false)
	assert.NoError(t, encoder.Encode(r))
	return strings.TrimSpace(compact.String())
}

// difference is an intended difference between the two plugins.
type difference struct {
	title, text string // of the document
	is          func(observed) bool
}

func (o observed) add() bool { return o.command == cni.CommandAdd }

// only this plugin succeeds
func (o observed) within() bool { return o.theirs.answer == "error" && o.ours.answer != "error" }

// only host-local succeeds
func (o observed) beyond() bool { return o.theirs.answer != "error" && o.ours.answer == "error" }

// adding matches ADD in the given setups.
func adding(setups ...string) func(observed) bool {
	return func(o observed) bool { return o.add() && slices.Contains(setups, o.setup.name) }
}

// differences are tried in this order, special ones before general ones.
var differences = []difference{
	{
		"ADD rejects a missing namespace",
		"host-local reserves an address anyway.",
		func(o observed) bool { return o.add() && o.netns != "" && o.beyond() },
	},
	{
		"GC without a list frees nothing",
		"A missing list is an error and `null` does nothing; host-local frees every address for both.",
		func(o observed) bool {
			calls := []string{"GC without a list", "GC with null for a list", "GC with null under both names"}
			return slices.Contains(calls, o.call.name) && !o.within()
		},
	},
	{
		"ADD rejects prefix lengths like `/024`",
		"Other programs read them as octal.",
		func(o observed) bool { return o.setup.name == "a prefix length with a leading zero" && o.beyond() },
	},
	{
		"Routes need a destination",
		"host-local reports a route to `<nil>`.",
		func(o observed) bool { return o.setup.name == "a route without a destination" && o.beyond() },
	},
	{
		"A failed ADD frees only its own reservations",
		"host-local also frees the attachment's earlier addresses, which are still in use.",
		func(o observed) bool { return o.add() && strings.Contains(o.theirs.files, "removes ") },
	},
	{
		"A failed ADD doesn't advance the round robin",
		"host-local updates `last_reserved_ip.N` anyway.",
		func(o observed) bool {
			return o.add() && o.theirs.answer == "error" && o.ours.answer == "error" &&
				strings.Contains(o.theirs.files, "notes ")
		},
	},
	{
		"/31 and /32 subnets work",
		"host-local rejects them as too small.",
		adding("a /31", "a /32"),
	},
	{
		"Unknown keys in `CNI_ARGS` are ignored",
		"host-local requires `IgnoreUnknown`.",
		func(o observed) bool { return o.add() && o.within() && o.call.name == "ADD with foreign CNI_ARGS" },
	},
	{
		"`CNI_ARGS` may end in a semicolon",
		"host-local expects another pair.",
		func(o observed) bool {
			return o.add() && o.within() && o.call.name == "ADD with CNI_ARGS that end in a semicolon"
		},
	},
	{
		"Empty lease files are reused after ten seconds",
		"host-local can leave them in a crash, and never frees them.",
		adding("an empty file that is old"),
	},
	{
		"Lease files may use LF instead of CRLF",
		"host-local misses their owner, so its DEL leaks the address and its GC frees it while in use.",
		func(o observed) bool {
			return o.setup.name == "a record with a line feed alone" && o.theirs.answer != "error"
		},
	},
	{
		"Network and broadcast addresses are never assigned",
		"host-local assigns them if the range includes them.",
		adding("a range from network to broadcast address"),
	},
	{
		"Gateways are never assigned",
		"host-local skips only the current range's gateway.",
		func(o observed) bool {
			return o.add() && o.id == "new" && o.setup.name == "the gateway of one range inside another"
		},
	},
	{
		"`exclude` and `quarantine` are honored",
		"host-local ignores them, even in a shared directory.",
		adding("the keys exclude and quarantine"),
	},
	{
		"Unknown keys in routes are kept",
		"host-local drops them.",
		adding("routes with unknown keys"),
	},
	{
		"A repeated ADD returns the same addresses",
		"host-local fails, as cnikit-ipam does with `refuseDuplicate`.",
		func(o observed) bool { return o.add() && o.id == "a" && o.within() },
	},
	{
		"An attachment holds one address per set",
		"host-local reserves a second on request, and reports only that one.",
		func(o observed) bool { return o.add() && o.id == "a" && o.beyond() },
	},
	{
		"STATUS reports an unusable directory or configuration",
		"host-local always succeeds.",
		func(o observed) bool { return o.command == cni.CommandStatus },
	},
	{
		"CHECK compares addresses with the previous result",
		"host-local accepts any address.",
		func(o observed) bool { return o.command == cni.CommandCheck && o.beyond() },
	},
	{
		"CHECK needs no ranges",
		"The runtime may pass them only to ADD; host-local then fails.",
		func(o observed) bool { return o.command == cni.CommandCheck && o.within() },
	},
	{
		"DEL and GC work with invalid ranges",
		"host-local fails and keeps the leases.",
		func(o observed) bool {
			return (o.command == cni.CommandDel || o.command == cni.CommandGC) && o.within()
		},
	},
	{
		"A rejected DEL still frees the addresses",
		"Both plugins fail if a result before CNI 0.3.0 cannot hold all range sets, but host-local keeps the " +
			"leases.",
		func(o observed) bool {
			return o.command == cni.CommandDel && o.theirs.answer == "error" && o.ours.answer == "error"
		},
	},
	{
		"GC removes only lease files",
		"host-local also removes unrelated files.",
		func(o observed) bool {
			return o.command == cni.CommandGC && o.setup.name == "a file that is not a lease"
		},
	},
	{
		"GC reports entries that it cannot remove",
		"host-local ignores a directory, dangling link or large file in place of a lease.",
		func(o observed) bool { return o.command == cni.CommandGC && o.beyond() },
	},
	{
		"Only ADD creates the directory and lock",
		"The other commands work on a read-only file system; host-local creates both.",
		func(o observed) bool {
			return o.setup.name == "nothing there" && o.theirs.answer == o.ours.answer && o.ours.files == ""
		},
	},
}

func classify(o observed) *difference {
	for i := range differences {
		if differences[i].is(o) {
			return &differences[i]
		}
	}
	return nil
}

// The document lists the differences in their order.
func TestDocumentListsDifferences(t *testing.T) {
	var text strings.Builder
	for _, d := range differences {
		fmt.Fprintf(&text, "- **%s.**\n  %s\n", d.title, d.text)
	}
	testenv.GoldenSection(t, document, documentBegin, documentEnd, text.String())
}
