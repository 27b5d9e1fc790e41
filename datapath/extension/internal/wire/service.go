package wire

import (
	"context"
	"fmt"
	"path"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

//go:generate go run -C ../../../../internal/tools/linters ./protogen

const (
	pluginService = "datapathplugins.DatapathPlugin"
	healthService = "cnikit.extension.v1.Health"
)

// The methods.
const (
	Prepare    = "/" + pluginService + "/PrepareCollection"
	Instrument = "/" + pluginService + "/InstrumentCollection"
	Check      = "/" + healthService + "/Check"
)

// VersionKey is the key of the metadata with the host's version.
const VersionKey = "cilium_version"

// MigrateKey is in the trailer of a call that has failed because a changed map needs a migration.
const MigrateKey = "cnikit-needs-migration"

// Server is the extension's side.
type Server interface {
	Prepare(context.Context, *PrepareRequest) (*PrepareResponse, error)
	Instrument(context.Context, *InstrumentRequest) (*InstrumentResponse, error)
	Check(context.Context, *CheckRequest) (*CheckResponse, error)
}

// Register registers both services.
func Register(r grpc.ServiceRegistrar, s Server) {
	register := func(name string, methods ...grpc.MethodDesc) {
		r.RegisterService(&grpc.ServiceDesc{ServiceName: name, HandlerType: (*Server)(nil), Methods: methods}, s)
	}
	register(pluginService, method(Prepare, s.Prepare), method(Instrument, s.Instrument))
	register(healthService, method(Check, s.Check))
}

// method adapts a typed function to a unary gRPC method, as generated service code would.
func method[Request, Response any](name string, fn func(context.Context, *Request) (*Response, error)) grpc.MethodDesc {
	call := func(ctx context.Context, request any) (any, error) { return fn(ctx, request.(*Request)) }
	handler := func(server any, ctx context.Context, decode func(any) error,
		intercept grpc.UnaryServerInterceptor,
	) (any, error) {
		request := new(Request)
		if err := decode(request); err != nil {
			return nil, err
		}
		if intercept == nil {
			return call(ctx, request)
		}
		return intercept(ctx, request, &grpc.UnaryServerInfo{Server: server, FullMethod: name}, call)
	}

	return grpc.MethodDesc{MethodName: path.Base(name), Handler: handler}
}

// Codec is the codec of a host. It counts the fields of a message before it decodes them, because an empty hook has two
// bytes on the wire and nearly 200 in memory.
type Codec struct{}

const maxFields = 1 << 16

// Name returns the content subtype.
func (Codec) Name() string { return "proto" }

// Marshal returns equal bytes for equal messages.
func (Codec) Marshal(v any) ([]byte, error) {
	return proto.MarshalOptions{Deterministic: true}.Marshal(v.(proto.Message))
}

// Unmarshal discards unknown fields.
func (Codec) Unmarshal(data []byte, v any) error {
	m := v.(proto.Message)
	if n := countFields(data, m.ProtoReflect().Descriptor()); n > maxFields {
		return fmt.Errorf("the message has %d fields, and the limit is %d", n, maxFields)
	}
	return proto.UnmarshalOptions{DiscardUnknown: true}.Unmarshal(data, m)
}

// countFields counts the fields of an encoded message, including those of nested messages, without decoding them.
func countFields(data []byte, message protoreflect.MessageDescriptor) (n int) {
	for ; len(data) > 0; n++ {
		number, typ, size := protowire.ConsumeField(data)
		if size < 0 {
			break // the decoder reports it
		}

		if field := message.Fields().ByNumber(number); field != nil && field.Message() != nil && typ == protowire.BytesType {
			_, _, tag := protowire.ConsumeTag(data)
			inner, _ := protowire.ConsumeBytes(data[tag:])
			n += countFields(inner, field.Message())
		}
		data = data[size:]
	}
	return n
}

// IsTailCalled reports whether Cilium keeps a program in a PROG_ARRAY, where it cannot be hooked. The policy programs
// have the section of an entrypoint.
func IsTailCalled(program, section string) bool {
	isPolicy := slices.Contains([]string{"cil_lxc_policy", "cil_lxc_policy_egress", "cil_host_policy"}, program)
	return isPolicy || strings.HasSuffix(section, "/tail")
}
