package extension

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/cilium/ebpf"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
	"github.com/cnikit/cnikit/internal/advice"
	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/wait"
)

// Server is an extension. It needs Socket, Prepare, and programs: Object, Spec or both, or else Instrument. Its
// functions may run concurrently; an error or a panic fails only the call of the host.
type Server struct {
	Socket  string // its path: the host's directory of sockets, the name of the extension, and [SocketName]
	Version string // for the host's status

	// Prepare chooses the hooks for a collection. Its context ends when the host gives up, and on a plain host after ten
	// seconds.
	Prepare func(context.Context, *Request) (Answer, error)

	// Object is the ELF file with the programs of the hooks, compiled with BTF. The host links it if it allows that;
	// otherwise the server loads the programs for slots. The hooks in all collections share one set of maps.
	Object []byte

	// Spec is the collection of Object with changes: other values of constants and variables, and other MaxEntries, Flags
	// or Pinning of maps. Without Object it may be any collection, but works only with slots. Serve copies it.
	Spec *ebpf.CollectionSpec

	// HostMaps names maps of Object that stand for the host's maps of the same names.
	HostMaps []string

	// Configure gets the maps of Object after the verifier has accepted this version and before its hooks run, and again
	// if the maps are replaced. They may have the data of an earlier process. They stay open until the next call has
	// succeeded or Serve returns; after [ErrReplaced], until the context of Serve ends.
	Configure func(context.Context, map[string]*ebpf.Map) error

	// ConfigureCollection replaces Configure for extensions that also want the global variables, for example to fill
	// the structs of bpf2go with [ebpf.Collection.Assign]. The collection lacks programs, PROG_ARRAYs and HostMaps.
	ConfigureCollection func(context.Context, *ebpf.Collection) error

	// Migrate has functions for maps whose data cannot pass from the previous version to this one, for example because the
	// layout of their values has changed. Without an entry, such a version is refused. The function runs before Configure,
	// and may run again after a failure. A nil function discards the data. A map with another number of entries is copied
	// anyway, and so are the unchanged variables of a section such as ".bss".
	Migrate map[string]func(ctx context.Context, from, to *ebpf.Map) error

	// OnReport gets the outcome of this process's answers after each change, one call at a time. A pod's first packets
	// may arrive before the report that lists the pod. Refusals are also written to Log.
	OnReport func(context.Context, Report)

	// PinDir is a directory in bpffs that keeps the maps of slots for the next process. By default the host keeps them
	// as long as the extension is registered, like those of a linked object. Cilium doesn't, so there the default is a
	// directory "cnikit-extension-*" at the top of its bpffs, which depends on Socket and stays until the node reboots.
	//
	// With PinDir, a restart needs no new load: if the same Version and code have pinned the maps, Serve passes them to
	// Configure at once, before any Prepare.
	PinDir string

	// Instrument replaces Object for extensions that load their programs themselves. The host calls it for
	// each collection.
	Instrument func(context.Context, *Loaded) error

	HostUID int                 // a user that may connect, besides root and the server's user
	GRPC    []grpc.ServerOption // for example interceptors
	Log     *slog.Logger        // nil discards
}

// ErrReplaced is returned by [Serve] after another process has taken over the socket.
var ErrReplaced = errors.New("another process serves the socket")

// Serve serves an extension until ctx ends, and then returns nil. The hooks stay.
//
// Serve atomically takes the socket over from a running process. That process finishes its calls and gets
// [ErrReplaced]. If the socket or its directory is removed, Serve creates it again.
func Serve(ctx context.Context, s Server) error {
	svc, err := newService(s)
	if err == nil {
		err = svc.run(ctx)
	}
	if err != nil {
		return fmt.Errorf("serve extension at %q: %w", s.Socket, err)
	}
	return nil
}

func newService(s Server) (svc *service, err error) {
	switch {
	case s.Socket == "" || s.Prepare == nil:
		return nil, errors.New("field Socket or Prepare is empty: set both")
	case (len(s.Object) == 0 && s.Spec == nil) == (s.Instrument == nil):
		return nil, errors.New("the programs need exactly one source: set either Object or Spec, or Instrument")
	case s.Configure != nil && s.ConfigureCollection != nil:
		return nil, errors.New("fields Configure and ConfigureCollection are both set: set one of them")
	}

	svc = &service{
		server: s, log: cmp.Or(s.Log, slog.New(slog.DiscardHandler)), process: rand.Text(), pinDir: s.PinDir,
		inbox:    inbox{arrived: make(chan struct{}, 1), partial: map[Kind]Place{}},
		failures: loadFailures{byKey: map[string]*holds{}},
	}
	if err := svc.readCode(); err != nil {
		return nil, err
	}

	for _, name := range s.HostMaps {
		if svc.spec.Maps[name] == nil {
			return nil, fmt.Errorf("the object has no map %q, which is in HostMaps: declare it as the host does", name)
		}
	}

	svc.object = newObject(svc.spec, s.HostMaps)
	for _, name := range svc.migrates() {
		if svc.object.state[name] == "" {
			return nil, fmt.Errorf("the object has no map %q with data, which is in Migrate: use one of %v",
				name, sortedKeys(svc.object.state))
		}
	}
	return svc, nil
}

// run serves gRPC until ctx ends or another process takes over the socket. It listens again if the socket is removed.
func (s *service) run(ctx context.Context) (err error) {
	options := []grpc.ServerOption{grpc.ChainUnaryInterceptor(s.intercept), grpc.WaitForHandlers(true)}
	server := grpc.NewServer(append(options, s.server.GRPC...)...)
	wire.Register(server, s)

	var running sync.WaitGroup
	reporting, stopReports := context.WithCancel(ctx)
	running.Go(func() { s.followReports(reporting) })
	running.Go(func() { s.watchPinDir(reporting) })

	defer func() {
		server.Stop()
		stopReports()
		running.Wait()
		s.closeMaps()
		if errors.Is(err, ErrReplaced) { // our hooks keep running if the host refuses the next version
			context.AfterFunc(ctx, func() { closeAll(s.configured) })
		} else {
			closeAll(s.configured)
		}
	}()

	if err := s.resume(ctx); err != nil {
		s.log.Warn("cannot use the maps in PinDir until the host calls", "error", err)
	}

	for ctx.Err() == nil {
		l, socket, err := listen(s.server.Socket)
		if err != nil {
			return err
		}
		running.Go(func() { _ = server.Serve(checkedListener{l, s}) })

		if awaitSocketLoss(ctx, s.server.Socket, socket) {
			finishing, finished := context.WithTimeout(ctx, time.Minute)
			running.Go(func() {
				server.GracefulStop()
				finished()
			})
			<-finishing.Done()
			return ErrReplaced
		}
		_ = l.Close()
	}
	return nil
}

func (s *service) intercept(ctx context.Context, request any,
	info *grpc.UnaryServerInfo, next grpc.UnaryHandler,
) (_ any, err error) {
	defer func() {
		if err != nil {
			s.logFor(request).Warn("call failed", "method", info.FullMethod, "error", err)
		}
		if errors.Is(err, advice.MigrateMap) {
			_ = grpc.SetTrailer(ctx, metadata.Pairs(wire.MigrateKey, "true")) // the message has the advice anyway
		}
	}()
	defer recoverPanic(&err)
	return next(ctx, request)
}

// logFor names a request's place, because on a plain host nothing else tells which pods run without hooks.
func (s *service) logFor(request any) *slog.Logger {
	if load, ok := request.(interface{ GetAttachmentContext() *wire.Context }); ok {
		return s.log.With("place", decodeContext(load.GetAttachmentContext()).place())
	}
	return s.log
}

// listen replaces the socket at a path. The file stays after Close, because it may belong to a successor by then.
func listen(path string) (l *net.UnixListener, socket fs.FileInfo, err error) {
	if present, err := os.Lstat(path); err == nil && present.Mode().Type() != fs.ModeSocket {
		return nil, nil, errors.New("the file is not a socket: remove it, or choose another path")
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return nil, nil, err
	}

	next := filepath.Join(filepath.Dir(path), "."+rand.Text()[:10])
	err = withShortPath(next, func(short string) (err error) {
		l, err = net.ListenUnix("unix", &net.UnixAddr{Name: short})
		return err
	})
	if op := (*net.OpError)(nil); errors.As(err, &op) {
		op.Addr = &net.UnixAddr{Name: path} // instead of the random name
	}
	if err != nil {
		return nil, nil, err
	}
	l.SetUnlinkOnClose(false)

	socket, err = os.Stat(next)
	if err = cmp.Or(err, os.Chmod(next, 0o666)); err == nil { // Accept checks the user
		err = os.Rename(next, path)
	}
	if err != nil {
		return nil, nil, errors.Join(disk.HideTemporary(path, err), l.Close(), disk.Discard(next, path))
	}
	return l, socket, nil
}

// awaitSocketLoss returns when the socket is removed or replaced, or ctx ends.
func awaitSocketLoss(ctx context.Context, path string, socket fs.FileInfo) (replaced bool) {
	for wait.Sleep(ctx, pollInterval) {
		switch current, err := os.Stat(path); {
		case errors.Is(err, fs.ErrNotExist):
			return false
		case err == nil && !sameSocket(current, socket):
			return true
		}
	}
	return false
}

// sameSocket compares the mtime as well as the inode, because file systems reuse inodes. A missing socket is nil.
func sameSocket(a, b fs.FileInfo) bool {
	bothMissing := a == nil && b == nil
	return bothMissing || (os.SameFile(a, b) && a.ModTime().Equal(b.ModTime()))
}

// checkedListener closes the connections of other users.
type checkedListener struct {
	*net.UnixListener
	service *service
}

func (l checkedListener) Accept() (net.Conn, error) {
	for {
		conn, err := l.AcceptUnix()
		if err != nil {
			return nil, err
		}
		if _, err = checkPeer(conn, l.service.server.HostUID); err == nil {
			return conn, nil
		}
		l.service.log.Warn("connection refused", "error", err)
		_ = conn.Close()
	}
}

// checkPeer returns the user at the other end, if it is root, the caller's user or the allowed one.
func checkPeer(conn *net.UnixConn, allowed int) (int, error) {
	uid, err := peerUID(conn)
	if err == nil && uid != 0 && uid != os.Geteuid() && uid != allowed {
		err = fmt.Errorf("%w: the process at the socket runs as user %d: %w", fs.ErrPermission, uid, advice.AllowUID)
	}
	return uid, err
}
