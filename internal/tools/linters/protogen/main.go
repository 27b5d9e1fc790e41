// Command protogen writes the Go code for the protocol of datapath/extension. It does not need protoc, and it runs the
// protoc-gen-go of the SDK's go.mod, so the result depends only on the repository.
//
//	go run -C internal/tools/linters ./protogen
package main

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"

	"github.com/bufbuild/protocompile"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/types/pluginpb"
)

const (
	source = "datapath/extension/internal/wire/extension.proto"
	target = "datapath/extension/internal/wire/extension.pb.go"
)

func main() {
	const root = "../../.."
	code, err := generate(context.Background(), root)
	if err == nil {
		err = os.WriteFile(filepath.Join(root, target), []byte(code), 0o644)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "protogen:", err)
		os.Exit(1)
	}
}

// generate returns the Go source from protoc-gen-go. It runs that plugin itself, so protoc is not needed.
func generate(ctx context.Context, root string) (string, error) {
	request, err := compile(ctx, root)
	if err != nil {
		return "", err
	}

	plugin := exec.CommandContext(ctx, "go", "run", "google.golang.org/protobuf/cmd/protoc-gen-go")
	plugin.Dir = root
	plugin.Stdin = bytes.NewReader(request)
	plugin.Stderr = os.Stderr
	out, err := plugin.Output()
	if err != nil {
		return "", err
	}

	var response pluginpb.CodeGeneratorResponse
	if err := proto.Unmarshal(out, &response); err != nil {
		return "", err
	}
	if len(response.File) != 1 {
		return "", fmt.Errorf("protoc-gen-go returned %d files: %s", len(response.File), response.GetError())
	}
	return response.File[0].GetContent(), nil
}

// compile returns the input of protoc-gen-go.
func compile(ctx context.Context, root string) ([]byte, error) {
	compiler := protocompile.Compiler{
		Resolver:       protocompile.WithStandardImports(&protocompile.SourceResolver{ImportPaths: []string{root}}),
		SourceInfoMode: protocompile.SourceInfoStandard,
	}
	files, err := compiler.Compile(ctx, source)
	if err != nil {
		return nil, err
	}

	request := &pluginpb.CodeGeneratorRequest{FileToGenerate: []string{source}}
	for i := range files[0].Imports().Len() {
		request.ProtoFile = append(request.ProtoFile, protodesc.ToFileDescriptorProto(files[0].Imports().Get(i)))
	}
	request.ProtoFile = append(request.ProtoFile, protodesc.ToFileDescriptorProto(files[0]))
	return proto.Marshal(request)
}
