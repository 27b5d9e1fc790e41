package extension

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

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

func podRequest(name, link string) *wire.PrepareRequest {
	request := plainRequest(Pod)
	request.AttachmentContext = Context{Kind: Pod, Interface: link, PodNamespace: "shop", PodName: name}.encode()
	return request
}

func TestAnAnswerWithoutHooksKeepsAnotherPodsFailure(t *testing.T) {
	s, hook := serviceWith(t, Hook{}), Hook{Entrypoint: "cil_from_container", Kind: datapath.Pre}
	probe := func(request *wire.PrepareRequest, answer Answer, failure error) error {
		s.server.Prepare = func(context.Context, *Request) (Answer, error) { return answer, failure }
		if response, _ := s.Prepare(t.Context(), request); len(response.GetHooks()) > 0 {
			load := &wire.InstrumentRequest{AttachmentContext: request.AttachmentContext, Cookie: response.Cookie}
			_, err := s.Instrument(t.Context(), load)
			require.NoError(t, err)
		}
		return s.inbox.take(t.Context()).Err()
	}

	refused := errors.New("refused")
	require.ErrorIs(t, probe(podRequest("video", "lxc1"), Answer{}, refused), refused)
	require.ErrorIs(t, probe(podRequest("dns", "lxc2"), Answer{}, nil), refused)
	require.NoError(t, probe(podRequest("video", "lxc3"), Answer{}, nil), "the pod no longer needs hooks")

	require.ErrorIs(t, probe(podRequest("video", "lxc3"), Answer{}, refused), refused)
	require.NoError(t, probe(podRequest("audio", "lxc4"), Answer{Hooks: []Hook{hook}}, nil), "the release works")
}

func TestTheLogNamesThePodThatLosesItsHooks(t *testing.T) {
	var log strings.Builder
	s := serviceWith(t, Hook{Entrypoint: "absent", Kind: datapath.Pre})
	s.log = slog.New(slog.NewTextHandler(&log, nil))

	request := podRequest("web", "lxc1")
	prepare := func(ctx context.Context, _ any) (any, error) { return s.Prepare(ctx, request) }
	_, err := s.intercept(t.Context(), request, &grpc.UnaryServerInfo{}, prepare)
	require.Error(t, err)
	require.Contains(t, log.String(), "place=shop/web")
}

func TestPrepareGetsTenSecondsOnAPlainHost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := serviceWith(t, Hook{})
		s.server.Prepare = func(ctx context.Context, _ *Request) (Answer, error) {
			<-ctx.Done()
			return Answer{}, ctx.Err()
		}
		waited := func(request *wire.PrepareRequest) time.Duration {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()

			began := time.Now()
			_, err := s.Prepare(ctx, request)
			require.ErrorIs(t, err, context.DeadlineExceeded)
			return time.Since(began)
		}

		request := plainRequest(Pod)
		require.Equal(t, 10*time.Second, waited(request))
		request.Features = &wire.Features{Slots: true}
		require.Equal(t, time.Minute, waited(request), "our own host sets the limit")
	})
}
