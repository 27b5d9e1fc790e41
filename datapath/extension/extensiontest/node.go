package extensiontest

import (
	"context"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
)

// nodeRoot returns the directory of the node of package overlaytest that has a path, or "". The entry "sys" of that
// directory is a symlink to the node's /sys, through /proc.
func nodeRoot(path string) string {
	for dir := filepath.Dir(path); dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
		if target, _ := os.Readlink(filepath.Join(dir, "sys")); strings.HasPrefix(target, "/proc/") {
			return dir
		}
	}
	return ""
}

// startOnNode is [Start] for a socket on a node. An extension opens the pins that the host names, so in production it
// mounts the host's bpffs at the same path. A goroutine cannot, so the extension runs behind a [nodeRelay].
func startOnNode(t testing.TB, root, socket string, run func(context.Context, string) error) (stop func()) {
	t.Helper()
	dir := shortName(t, filepath.Dir(socket))
	r := nodeRelay{root: root, socket: filepath.Join(dir, "relayed.sock")}

	stopExtension := start(t, r.socket, run)
	stopRelay := start(t, filepath.Join(dir, filepath.Base(socket)), func(ctx context.Context, socket string) error {
		return serve(ctx, socket, r)
	})
	return func() {
		stopRelay()
		stopExtension()
	}
}

// shortName creates a directory, and returns a name for it that leaves room in the 108 bytes of a socket's address.
func shortName(t testing.TB, dir string) string {
	t.Helper()
	if err := os.MkdirAll(dir, 0o755); err != nil {
		t.Fatal(err)
	}

	open, err := os.Open(dir)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = open.Close() })
	return fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), open.Fd())
}

// A nodeRelay passes the calls of a node's agent to an extension, with the paths at which the test sees the pins.
type nodeRelay struct {
	root   string // of the node
	socket string // of the extension
}

func (r nodeRelay) Prepare(ctx context.Context, request *wire.PrepareRequest) (*wire.PrepareResponse, error) {
	response := &wire.PrepareResponse{}
	return response, r.forward(ctx, wire.Prepare, request, response)
}

func (r nodeRelay) Check(ctx context.Context, request *wire.CheckRequest) (*wire.CheckResponse, error) {
	response := &wire.CheckResponse{}
	return response, r.forward(ctx, wire.Check, request, response)
}

func (r nodeRelay) Instrument(ctx context.Context, request *wire.InstrumentRequest) (*wire.InstrumentResponse, error) {
	r.translate(request)
	response := &wire.InstrumentResponse{}
	return response, r.forward(ctx, wire.Instrument, request, response)
}

// translate replaces the node's paths in a request.
func (r nodeRelay) translate(request *wire.InstrumentRequest) {
	paths := []*string{&request.Pins, &request.MapDir}
	for _, slot := range request.Hooks {
		paths = append(paths, &slot.PinPath, &slot.AttachTarget.PinPath)
	}
	maps := []map[string]*wire.Object{request.ObjectMaps, request.PreviousMaps, request.Collection.GetMaps()}
	for _, objects := range maps {
		for _, object := range objects {
			paths = append(paths, &object.PinPath)
		}
	}

	for _, path := range paths {
		if strings.HasPrefix(*path, "/sys/") {
			*path = r.root + *path
		}
	}
}

// forward makes a call with the metadata of the incoming one, and passes its trailer back.
func (r nodeRelay) forward(ctx context.Context, method string, request, response proto.Message) error {
	incoming, _ := metadata.FromIncomingContext(ctx)
	var trailer metadata.MD
	err := invoke(metadata.NewOutgoingContext(ctx, incoming), r.socket, method, request, response,
		grpc.Trailer(&trailer), grpc.MaxCallRecvMsgSize(math.MaxInt32)) // the host has its own limit

	_ = grpc.SetTrailer(ctx, trailer) // fails only if the host has given up
	return err
}

// invoke makes one call on a connection of its own.
func invoke(ctx context.Context, socket, method string, request, response proto.Message, o ...grpc.CallOption) error {
	conn, err := grpc.NewClient("unix://"+socket, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	return conn.Invoke(ctx, method, request, response, o...)
}
