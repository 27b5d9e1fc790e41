package nodeagent

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
)

func (d *doctor) runtime() {
	c := findRuntime(d.hostRoot)
	if c.file == "" {
		d.note("runtime", "its directories are not checked, because %s lacks a configuration of containerd or CRI-O; run this on the host, or give -host-root", d.hostRoot)
		return
	}
	if c.doubt != nil {
		d.note("runtime", "its directories are not checked, because they are uncertain: %v", c.doubt)
		return
	}
	differs := func(flag, ours string, theirs []string) string {
		if ours == "" || slices.ContainsFunc(theirs, func(dir string) bool { return sameFile(filepath.Join(d.hostRoot, dir), ours) }) {
			return ""
		}
		return fmt.Sprintf("%s=%s: the runtime uses %s (%s); put that into the flag, or into hostPath of the volume", flag, ours, cell(theirs), c.file)
	}
	d.judge("runtime", fmt.Sprintf("uses %s and %s (%s)", cell(c.confDirs), cell(c.binDirs), c.file),
		differs("-conf-dir", d.opts.confDir, c.confDirs), differs("-bin-dir", d.opts.binDir, c.binDirs))
	switch {
	case !c.runsLoopback || hasPlugin(d.hostRoot, c.binDirs, loopbackType):
	case hasPlugin(d.hostRoot, c.binDirs, bridgeType):
		d.judge("runtime", "", causes(lacksLoopback(c.binDirs))...)
	default: // before the installation
		d.note("runtime", "%v", lacksLoopback(c.binDirs))
	}
}

func sameFile(a, b string) bool {
	one, errA := os.Stat(a)
	other, errB := os.Stat(b)
	return filepath.Clean(a) == filepath.Clean(b) || errA == nil && errB == nil && os.SameFile(one, other)
}

// listSandboxes returns the pods of a runtime by their IDs, with true for the running ones. The
// agent needs two fields of one call, which do not justify the module k8s.io/cri-api.
func listSandboxes(ctx context.Context, socket string) (map[string]bool, error) {
	const items, id, state = 1, 1, 3 // numbers of fields; the state 0 is SANDBOX_READY
	answer, err := callCRI(ctx, socket, "ListPodSandbox")
	if err != nil {
		return nil, err
	}
	list, err := protoFields(answer)
	if err != nil {
		return nil, err
	}
	running := map[string]bool{}
	for _, item := range list[items] {
		pod, err := protoFields(item)
		if err != nil || len(pod[id]) != 1 {
			return nil, errBadAnswer
		}
		running[string(pod[id][0])] = len(pod[state]) == 0 || bytes.Equal(pod[state][0], []byte{0})
	}
	return running, nil
}

var errBadAnswer = errors.New("the answer is not a complete message of CRI")

// callCRI makes a gRPC call with an empty request.
func callCRI(ctx context.Context, socket, method string) ([]byte, error) {
	const header, limit = 5, 64 << 20 // a message follows a flag for compression and its length
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	transport := unixTransport(socket)
	transport.Protocols = new(http.Protocols)
	transport.Protocols.SetUnencryptedHTTP2(true)
	defer transport.CloseIdleConnections()
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://localhost/runtime.v1.RuntimeService/"+method, bytes.NewReader(make([]byte, header)))
	if err != nil {
		return nil, err
	}
	request.Header = http.Header{"Content-Type": {"application/grpc"}, "Te": {"trailers"}}
	answer, err := transport.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	defer answer.Body.Close() //nolint:errcheck // nothing was written
	body, err := io.ReadAll(io.LimitReader(answer.Body, limit))
	outcome := func(key string) string { return cmp.Or(answer.Trailer.Get(key), answer.Header.Get(key)) }
	switch {
	case err != nil:
		return nil, err
	case outcome("Grpc-Status") != "0":
		return nil, fmt.Errorf("gRPC status %q: %s", outcome("Grpc-Status"), cmp.Or(outcome("Grpc-Message"), answer.Status))
	case len(body) < header || body[0] != 0 || int(binary.BigEndian.Uint32(body[1:])) != len(body)-header:
		return nil, errBadAnswer
	}
	return body[header:], nil
}

// protoFields returns the encoded values of a protobuf message by the numbers of their fields.
func protoFields(message []byte) (map[uint64][][]byte, error) {
	const varint, fixed64, delimited, fixed32 = 0, 1, 2, 5
	fields := map[uint64][][]byte{}
	for len(message) > 0 {
		tag, n := binary.Uvarint(message)
		if n <= 0 {
			return nil, errBadAnswer
		}
		message = message[n:]
		size, n := binary.Uvarint(message)
		switch kind := tag & 7; {
		case kind == varint && n > 0:
			size = uint64(n)
		case kind == delimited && n > 0:
			message = message[n:]
		case kind == fixed64:
			size = 8
		case kind == fixed32:
			size = 4
		default:
			return nil, errBadAnswer
		}
		if size > uint64(len(message)) {
			return nil, errBadAnswer
		}
		fields[tag>>3], message = append(fields[tag>>3], message[:size]), message[size:]
	}
	return fields, nil
}
