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
	document      = "../../docs/reference/host-local-differences.md"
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
		"ADD into a missing namespace",
		"cnikit-ipam refuses it; host-local reserves an address for a container that is not there.",
		func(o observed) bool { return o.add() && o.netns != "" && o.beyond() },
	},
	{
		"GC without a list frees nothing",
		"cnikit-ipam refuses GC without the list of valid attachments and frees nothing for null; " +
			"host-local takes both for an empty list and frees the addresses of all running containers.",
		func(o observed) bool {
			calls := []string{"GC without a list", "GC with null for a list", "GC with null under both names"}
			return slices.Contains(calls, o.call.name) && !o.within()
		},
	},
	{
		"A prefix length with a leading zero",
		"cnikit-ipam refuses `/024`, which other programs read as octal; DEL and GC do not depend on it.",
		func(o observed) bool { return o.setup.name == "a prefix length with a leading zero" && o.beyond() },
	},
	{
		"A route without a destination",
		"cnikit-ipam refuses the configuration; host-local reports a route to `<nil>`.",
		func(o observed) bool { return o.setup.name == "a route without a destination" && o.beyond() },
	},
	{
		"A failed ADD frees only its own reservations",
		"host-local also frees the addresses from an earlier ADD of the same attachment, which are in use, " +
			"and gives them to the next container.",
		func(o observed) bool { return o.add() && strings.Contains(o.theirs.files, "removes ") },
	},
	{
		"A failed ADD does not move the round robin",
		"host-local notes the reserved address in `last_reserved_ip.N` and keeps the note when it gives the address back.",
		func(o observed) bool {
			return o.add() && o.theirs.answer == "error" && o.ours.answer == "error" &&
				strings.Contains(o.theirs.files, "notes ")
		},
	},
	{
		"Subnets of one and of two addresses",
		"cnikit-ipam gives out both addresses of a /31 (RFC 3021) and the address of a /32; " +
			"host-local refuses such subnets as too small.",
		adding("a /31", "a /32"),
	},
	{
		"Unknown keys of CNI_ARGS",
		"cnikit-ipam reads `IP` and ignores the keys of other plugins; host-local refuses them without `IgnoreUnknown`.",
		func(o observed) bool { return o.add() && o.within() && o.call.name == "ADD with foreign CNI_ARGS" },
	},
	{
		"CNI_ARGS that end in a semicolon",
		"cnikit-ipam accepts them; host-local expects another pair behind the semicolon.",
		func(o observed) bool {
			return o.add() && o.within() && o.call.name == "ADD with CNI_ARGS that end in a semicolon"
		},
	},
	{
		"An empty file is free again",
		"cnikit-ipam reuses an address whose file is empty, as a crash of host-local leaves it, after ten seconds; " +
			"host-local never frees it.",
		adding("an empty file that is old"),
	},
	{
		"The line end of a record",
		"cnikit-ipam also reads records with LF instead of CR and LF; " +
			"host-local does not find their owner, so GC frees a live address and DEL does not free it.",
		func(o observed) bool {
			return o.setup.name == "a record with a line feed alone" && o.theirs.answer != "error"
		},
	},
	{
		"Network and broadcast addresses are never given out",
		"host-local gives them out when `rangeStart` or `rangeEnd` includes them.",
		adding("a range from network to broadcast address"),
	},
	{
		"Gateways are never given out",
		"host-local leaves out the gateway of the range that it searches, " +
			"but not the gateways of other ranges of the subnet.",
		func(o observed) bool {
			return o.add() && o.id == "new" && o.setup.name == "the gateway of one range inside another"
		},
	},
	{
		"Keys that host-local does not have",
		"host-local ignores `exclude` and `quarantine`: while it works in a directory, it gives out excluded addresses, " +
			"and released ones at once.",
		adding("the keys exclude and quarantine"),
	},
	{
		"Unknown keys of routes",
		"cnikit-ipam keeps them in the result, for the next plugin; host-local drops them.",
		adding("routes with unknown keys"),
	},
	{
		"ADD can be repeated",
		"cnikit-ipam gives an attachment the same addresses again, unless `refuseDuplicate` is set; host-local refuses.",
		func(o observed) bool { return o.add() && o.id == "a" && o.within() },
	},
	{
		"One address of each set per attachment",
		"cnikit-ipam refuses a request for another address until the attachment is deleted; " +
			"host-local reserves a second one and reports it alone.",
		func(o observed) bool { return o.add() && o.id == "a" && o.beyond() },
	},
	{
		"STATUS reports errors",
		"cnikit-ipam fails when the directory cannot be used (code 50) or the configuration is invalid (code 7); " +
			"host-local always succeeds.",
		func(o observed) bool { return o.command == cni.CommandStatus },
	},
	{
		"CHECK compares addresses",
		"cnikit-ipam fails with code 100 when the attachment lost an address of the previous result; " +
			"host-local accepts any address.",
		func(o observed) bool { return o.command == cni.CommandCheck && o.beyond() },
	},
	{
		"CHECK does not need ranges",
		"cnikit-ipam checks leases without a valid range, since the runtime may pass ranges to ADD alone; host-local fails.",
		func(o observed) bool { return o.command == cni.CommandCheck && o.within() },
	},
	{
		"DEL and GC do not depend on the ranges",
		"cnikit-ipam frees addresses with a configuration that ADD refuses; " +
			"host-local fails, and the addresses stay reserved.",
		func(o observed) bool {
			return (o.command == cni.CommandDel || o.command == cni.CommandGC) && o.within()
		},
	},
	{
		"A refused DEL frees the addresses",
		"With more range sets than a result before CNI 0.3.0 has places for, DEL fails in both, " +
			"but cnikit-ipam frees the addresses first.",
		func(o observed) bool {
			return o.command == cni.CommandDel && o.theirs.answer == "error" && o.ours.answer == "error"
		},
	},
	{
		"GC removes leases alone",
		"cnikit-ipam removes files that are named after an address; " +
			"host-local removes every regular file but its own notes and lock.",
		func(o observed) bool {
			return o.command == cni.CommandGC && o.setup.name == "a file that is not a lease"
		},
	},
	{
		"GC reports entries that it cannot remove",
		"cnikit-ipam fails at the end with the path of a directory, dangling link or large file in the place of a lease; " +
			"host-local ignores it.",
		func(o observed) bool { return o.command == cni.CommandGC && o.beyond() },
	},
	{
		"Reading does not create files",
		"DEL, CHECK, GC and STATUS of cnikit-ipam do not create the directory or its lock, " +
			"so they work on a read-only file system; host-local creates both.",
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
		fmt.Fprintf(&text, "\n### %s\n\n%s\n", d.title, d.text)
	}
	text.WriteString("\n")
	testenv.GoldenSection(t, document, documentBegin, documentEnd, text.String())
}
