package datapath_test

import (
	"cmp"
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// matrixFile is the file in which a guest writes its results: [support] by the name of the type.
const matrixFile = "matrix.json"

// support is the support of a kernel for dispatchers of a type.
type support struct {
	Ran []string // compositions whose hooks ran around an original, one after the other
}

// everyKind returns all types and attach types that can be entrypoints, as rows of the matrix.
func everyKind() []kind {
	var kinds []kind
	for typ, attachTypes := range programTypes() {
		for attach, pass := range attachTypes {
			k := kind{name: typ.String(), program: typ, attach: attach, pass: pass, proceed: []int32{1}}
			switch {
			case typ == ebpf.CGroupSKB && attach == ebpf.AttachCGroupInetIngress:
				// its number is zero, like an unset attach type
				k.name += " CGroupInetIngress"
			case attach != ebpf.AttachNone:
				k.name += " " + attach.String()
			}
			switch typ {
			case ebpf.XDP, ebpf.SchedCLS, ebpf.SchedACT:
				k.proceed, k.run = []int32{-1}, onPacket
			case ebpf.CGroupSKB:
				k.run = onPacket
			case ebpf.SkLookup:
				k.run = onLookup
			}
			kinds = append(kinds, k)
		}
	}
	slices.SortFunc(kinds, func(a, b kind) int { return cmp.Compare(a.name, b.name) })
	return kinds
}

// Every type that the kernel has runs with hooks of every composition around its original.
func TestGuestEveryType(t *testing.T) {
	testenv.InGuest(t)
	matrix := map[string]support{}
	for _, k := range everyKind() {
		if !k.loads(t) {
			matrix[k.name] = support{}
			continue
		}
		var s support
		for _, composition := range []datapath.Composition{datapath.Pasted, datapath.Called, datapath.Slot} {
			if t.Run(k.name+"/"+composition.String(), func(t *testing.T) { k.checkAround(t, composition) }) {
				s.Ran = append(s.Ran, composition.String())
			}
		}
		matrix[k.name] = s
	}
	content, err := json.Marshal(matrix)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(os.Getenv("CNIKIT_GUEST_OUT"), matrixFile), content, 0o600))
}

// A post hook that returns the verdict from its argument does not change the verdict, even if other paths return other
// values. The verifier of 6.1 considers comparisons with impossible values of a register, and derives wrong ranges for
// registers with the same value.
func TestGuestPostHookThatKeepsTheVerdict(t *testing.T) {
	testenv.InGuest(t)
	for _, k := range runnable() {
		t.Run(k.name, func(t *testing.T) {
			ways(t, func(t *testing.T, composition datapath.Composition, o datapath.Options) {
				keeps := link{name: "a", kind: datapath.Post, keeps: true}
				chain{kind: k, original: k.pass, links: []link{keeps, observerLink("b")}}.check(t, composition, o)
			})
		})
	}
}

// loads reports whether the kernel supports the type. The kernel does not check the attach type of TC programs
// at load time.
func (k kind) loads(t *testing.T) bool {
	t.Helper()
	switch k.attach {
	case ebpf.AttachTCXIngress, ebpf.AttachTCXEgress:
		if testenv.Before(6, 6) {
			return false
		}
	case ebpf.AttachNetkitPrimary, ebpf.AttachNetkitPeer:
		if testenv.Before(6, 7) {
			return false
		}
	}
	p, err := ebpf.NewProgram(k.spec(returning(k.pass)).Programs["entry"])
	if err != nil {
		t.Logf("%s: %v", k.name, err)
		return false
	}
	return p.Close() == nil
}

// checkAround runs an original with a pre hook, a post hook and an observer, and checks the order of the parts and the
// arguments of the hooks.
func (k kind) checkAround(t *testing.T, composition datapath.Composition) {
	t.Helper()
	trace := datapathtest.NewTrace(t)
	c := chain{kind: k, original: k.pass, links: []link{
		preLink("pre", k.proceed[0]), postLink("post", k.proceed[0]),
		{name: "observer", kind: datapath.Observer, returns: k.pass},
	}}
	var program *ebpf.Program
	if composition == datapath.Slot {
		program = c.loadSlots(t, trace, datapath.Options{}).program
	} else {
		program = c.load(t, trace, composition, datapath.Options{})
	}
	if k.run != nil {
		assert.Equal(t, k.pass, k.run(t, program))
	} else {
		inCgroup(t, k.attach, program)
		require.NoError(t, useSockets())
	}
	got := trace.Take(t)
	want := []int32{0, originalID, 1, k.pass, 2, k.pass}
	require.GreaterOrEqual(t, len(got), len(want), "it did not run: %v", got)
	assert.Equal(t, want, got[:len(want)], "the programs that ran, and the verdicts that post hooks received")
	assert.Zero(t, len(got)%len(want), "each run is complete: %v", got)
}

const (
	matrixDocument = "testdata/kernels.md"
	matrixBegin    = "<!-- support matrix: " +
		"begin (written by CNIKIT_SCALE=2 go test ./datapath -run TestInGuests -update) -->\n"
	matrixEnd = "<!-- support matrix: end -->"
)

// matrix has the support of each kernel (its version without the last numbers) for each type.
type matrix map[string]map[string]support

// add adds the report of a guest.
func (m matrix) add(t *testing.T, release string, report []byte) {
	t.Helper()
	of := map[string]support{}
	require.NoError(t, json.Unmarshal(report, &of))
	numbers := strings.SplitN(release, ".", 3)
	m[numbers[0]+"."+numbers[1]] = of
}

// table returns the matrix as in the document: a row for each type, a column for each kernel.
func (m matrix) table(kernels []string) string {
	var b strings.Builder
	b.WriteString("| program | " + strings.Join(kernels, " | ") +
		" |\n|---" + strings.Repeat("|---", len(kernels)) + "|\n")
	for _, k := range everyKind() {
		b.WriteString("| " + k.name)
		for _, kernel := range kernels {
			b.WriteString(" | " + m[kernel][k.name].String())
		}
		b.WriteString(" |\n")
	}
	return b.String()
}

func (s support) String() string {
	switch len(s.Ran) {
	case 0:
		return "–"
	case 3:
		return "all"
	default:
		return strings.Join(s.Ran, ", ")
	}
}

// check compares testdata/kernels.md with the results of the kernels that ran, and ignores all other columns.
// -update writes all columns again.
func (m matrix) check(t *testing.T, kernels []string) {
	t.Helper()
	shown, replace := testenv.Section(t, matrixDocument, matrixBegin, matrixEnd)
	if testenv.Updating() {
		replace(m.table(kernels))
		return
	}
	header, _, _ := strings.Cut(shown, "\n")
	columns := strings.Split(strings.Trim(header, "| "), " | ")[1:]
	kernels = slices.DeleteFunc(kernels, func(kernel string) bool { return !slices.Contains(columns, kernel) })
	require.NotEmpty(t, kernels, "%s shows none of the kernels that were run: add -update", matrixDocument)
	assert.Equal(t, m.table(kernels), selectColumns(shown, columns, kernels),
		"add -update to write %s again", matrixDocument)
}

// selectColumns returns the first column of a table and the columns of some kernels.
func selectColumns(table string, columns, kernels []string) string {
	var b strings.Builder
	for line := range strings.Lines(table) {
		edge, separator := " ", " | "
		if strings.HasPrefix(line, "|---") {
			edge, separator = "", "|"
		}
		cells := strings.Split(strings.Trim(strings.TrimSpace(line), "| "), separator)
		chosen := cells[:1:1]
		for i, column := range columns {
			if slices.Contains(kernels, column) && i+1 < len(cells) {
				chosen = append(chosen, cells[i+1])
			}
		}
		b.WriteString("|" + edge + strings.Join(chosen, separator) + edge + "|\n")
	}
	return b.String()
}

func TestMatrixOfSomeKernels(t *testing.T) {
	m := matrix{}
	m.add(t, "6.1.0-50-amd64",
		[]byte(`{"XDP": {"Ran": ["pasted", "called", "slot"]}, "SockOps CGroupSockOps": {"Ran": ["called"]}}`))
	m.add(t, "7.3.4+deb13-amd64", []byte(`{"XDP": {"Ran": ["called", "slot"]}}`))
	all := m.table([]string{"6.1", "7.3"})
	assert.Contains(t, all, "| program | 6.1 | 7.3 |\n|---|---|---|\n")
	assert.Contains(t, all, "| XDP | all | called, slot |\n")
	assert.Contains(t, all, "| SockOps CGroupSockOps | called | – |\n")
	assert.Equal(t, m.table([]string{"7.3"}), selectColumns(all, []string{"6.1", "7.3"}, []string{"7.3"}))
}
