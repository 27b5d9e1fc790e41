package attach

import (
	"math"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// changingSite has one program in each read. The last one stays.
type changingSite struct {
	site
	reads []ebpf.ProgramID
}

func (s *changingSite) entries() ([]entry, error) {
	id := s.reads[0]
	if len(s.reads) > 1 {
		s.reads = s.reads[1:]
	}
	return []entry{{program: id}}, nil
}

// Another tool replaces and unloads its program between the query and the read of the name.
func TestProgramsWhileOneIsReplaced(t *testing.T) {
	testenv.BPF(t)
	testenv.Root(t)
	const unloaded = math.MaxInt32 // the kernel assigns only lower IDs
	p, err := ebpf.NewProgram(&ebpf.ProgramSpec{
		Name: "next", Type: ebpf.SchedCLS, Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, 0), asm.Return()},
	})
	require.NoError(t, err)
	defer p.Close()
	info, err := p.Info()
	require.NoError(t, err)
	id, _ := info.ID()

	programs, err := programsAt(&changingSite{reads: []ebpf.ProgramID{unloaded, id}})
	require.NoError(t, err)
	require.Equal(t, []Program{{ID: id, Name: "next"}}, programs)

	programs, err = programsAt(&changingSite{reads: []ebpf.ProgramID{0}})
	require.NoError(t, err)
	require.Empty(t, programs)
}
