package extension

import (
	"context"
	"errors"
	"io/fs"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
)

// plainRequest has the kinds of programs that Cilium lists.
func plainRequest(kind Kind) *wire.PrepareRequest {
	programs := map[string]*wire.ProgramSpec{"tail_handle_ipv4": {SectionName: "tc/tail"}}
	for _, name := range []string{"cil_from_container", "cil_lxc_policy", "cil_lxc_policy_egress", "cil_host_policy"} {
		programs[name] = &wire.ProgramSpec{SectionName: "tc/entry"}
	}
	return &wire.PrepareRequest{
		AttachmentContext: Context{Kind: kind}.encode(), Collection: &wire.CollectionSpec{Programs: programs},
	}
}

func serviceWith(t *testing.T, h Hook) *service {
	s, err := newService(Server{
		Socket:     "unused",
		Prepare:    func(context.Context, *Request) (Answer, error) { return Answer{Hooks: []Hook{h}}, nil },
		Instrument: func(context.Context, *Loaded) error { return nil },
	})
	require.NoError(t, err)
	return s
}

func TestHooksThatCiliumRefusesFailInPrepare(t *testing.T) {
	for _, name := range []string{
		"from_pod", "tail_handle_ipv4", "cil_lxc_policy", "cil_lxc_policy_egress", "cil_host_policy",
	} {
		s, request := serviceWith(t, Hook{Entrypoint: name, Kind: datapath.Pre}), plainRequest(Pod)
		_, err := s.Prepare(t.Context(), request)
		require.ErrorContains(t, err, "use one of [cil_from_container]", name)
		require.ErrorContains(t, s.inbox.take(t.Context()).Err(), name)

		request.Features = &wire.Features{Slots: true}
		_, err = s.Prepare(t.Context(), request)
		require.NoError(t, err, "our own host judges the hook itself")
	}

	_, err := serviceWith(t, Hook{Entrypoint: "cil_from_container"}).Prepare(t.Context(), plainRequest(Pod))
	require.ErrorContains(t, err, "Kind")
}

func TestPrepareRepeatsAFailedLoad(t *testing.T) {
	for cause, fail := range map[string]func() error{
		"does not exist": func() error { return fs.ErrNotExist }, "panic": func() error { panic("a bug") },
	} {
		synctest.Test(t, func(t *testing.T) {
			s := serviceWith(t, Hook{Entrypoint: "cil_from_container", Kind: datapath.Pre})
			s.server.Configure = func(context.Context, map[string]*ebpf.Map) error { return fail() }
			prepare := func(request *wire.PrepareRequest) error {
				_, err := s.Prepare(t.Context(), request)
				return err
			}

			pod := plainRequest(Pod)
			answer, err := s.Prepare(t.Context(), pod)
			require.NoError(t, err)
			load := &wire.InstrumentRequest{AttachmentContext: pod.AttachmentContext, Cookie: answer.Cookie}
			_, err = s.Instrument(t.Context(), load)
			require.Error(t, err)
			require.ErrorContains(t, s.inbox.take(t.Context()).Err(), cause)

			require.ErrorContains(t, prepare(pod), cause)
			require.NoError(t, prepare(plainRequest(Device)), "other kinds keep their hooks")
			ours := plainRequest(Pod)
			ours.Features = &wire.Features{Slots: true}
			require.NoError(t, prepare(ours))

			time.Sleep(minHold)
			require.NoError(t, prepare(pod))
		})
	}
}

func TestFailuresAreHeldLongerEachTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, refused := loadFailures{byKey: map[string]loadFailure{}}, errors.New("refused")
		held := func(loads int, abandoned bool) (seconds int) {
			for range loads {
				f.note("key", refused, abandoned)
			}
			for ; f.recent("key") != nil; seconds++ {
				time.Sleep(time.Second)
			}
			return seconds
		}

		for _, want := range []int{5, 10, 20, 40, 80, 160, 300, 300} {
			require.Equal(t, want, held(30, false))
		}

		f.note("key", nil, false)
		require.Equal(t, 0, held(1, true))
		require.Equal(t, 5, held(1, true))
	})
}
