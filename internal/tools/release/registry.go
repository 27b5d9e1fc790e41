package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path"
	"regexp"
	"time"

	"github.com/google/go-containerregistry/pkg/authn"
	"github.com/google/go-containerregistry/pkg/name"
	"github.com/google/go-containerregistry/pkg/registry"
	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/layout"
	"github.com/google/go-containerregistry/pkg/v1/remote"
	"github.com/google/go-containerregistry/pkg/v1/remote/transport"
)

// checkRegistry returns an error unless the registry is empty, or a host with an optional path. Clients would take a
// first part without dot or port for a user of Docker Hub.
func checkRegistry(registry string) error {
	const host = `(localhost|[a-z0-9-]+(\.[a-z0-9-]+)+)(:[0-9]{1,5})?|[a-z0-9-]+:[0-9]{1,5}`
	valid := regexp.MustCompile(`^(` + host + `)(/[a-z0-9]+(([._]|__|-+)[a-z0-9]+)*)*$`)
	if registry == "" || valid.MatchString(registry) {
		return nil
	}
	return fmt.Errorf("REGISTRY=%q: is not a host with an optional path; write it in lower case, without scheme or tag, "+
		"as in registry.example/team or localhost:5000", registry)
}

// push uploads the image of a file with all its platforms, and returns its digest, which is the same as in the file.
func push(ctx context.Context, file, image string) (v1.Hash, error) {
	tag, err := name.NewTag(image, name.StrictValidation)
	if err != nil {
		return v1.Hash{}, fmt.Errorf("image %q: %w; write registry, path and tag, as in registry.example/cnikit:v1",
			image, err)
	}

	dir, err := os.MkdirTemp("", "cnikit-push-")
	if err != nil {
		return v1.Hash{}, err
	}
	defer func() { _ = os.RemoveAll(dir) }()

	content, digest, err := openImage(file, dir)
	if err != nil {
		return v1.Hash{}, fmt.Errorf("read image %s: %w; use an archive from \"make image\" or a release", file, err)
	}

	err = remote.Push(tag, content, remote.WithContext(ctx), remote.WithAuthFromKeychain(authn.DefaultKeychain))
	var refused *transport.Error
	needsLogin := errors.As(err, &refused) &&
		(refused.StatusCode == http.StatusUnauthorized || refused.StatusCode == http.StatusForbidden)
	if needsLogin {
		return v1.Hash{}, fmt.Errorf("push %s: %w; log in with \"docker login %s\" or \"podman login %[3]s\"",
			image, err, tag.RegistryStr())
	}
	if err != nil {
		return v1.Hash{}, fmt.Errorf("push %s: %w", image, err)
	}
	return digest, nil
}

// openImage unpacks a file into dir, and returns its only image, or the index of its platforms.
func openImage(file, dir string) (remote.Taggable, v1.Hash, error) {
	if err := unpack(file, dir); err != nil {
		return nil, v1.Hash{}, err
	}

	index, err := layout.ImageIndexFromPath(dir)
	if err != nil {
		return nil, v1.Hash{}, errors.New("is not an OCI layout")
	}
	list, err := index.IndexManifest()
	if err != nil {
		return nil, v1.Hash{}, err
	}
	if len(list.Manifests) != 1 {
		return nil, v1.Hash{}, fmt.Errorf("has %d images instead of one", len(list.Manifests))
	}

	entry := list.Manifests[0]
	if entry.MediaType.IsIndex() {
		platforms, err := index.ImageIndex(entry.Digest)
		return platforms, entry.Digest, err
	}
	image, err := index.Image(entry.Digest)
	return image, entry.Digest, err
}

// unpack writes the files of a tar file below dir.
func unpack(file, dir string) error {
	f, err := os.Open(file)
	if err != nil {
		return err
	}
	defer f.Close() //nolint:errcheck // nothing was written

	files, err := readArchive(f)
	if err != nil {
		return err
	}

	root, err := os.OpenRoot(dir)
	if err != nil {
		return err
	}
	defer root.Close() //nolint:errcheck // a directory

	for name, m := range files {
		if err := root.MkdirAll(path.Dir(name), 0o700); err != nil {
			return err
		}
		if err := root.WriteFile(name, m.content, 0o600); err != nil {
			return err
		}
	}
	return nil
}

// newRegistry returns a registry that keeps its content in memory.
func newRegistry() http.Handler {
	return registry.New(registry.Logger(slog.NewLogLogger(slog.DiscardHandler, slog.LevelInfo)))
}

// serve prints the address of a new registry, and serves it until ctx ends. Everybody may write to it, so the address
// must be on loopback.
func serve(ctx context.Context, address string, stdout io.Writer) error {
	if a, err := netip.ParseAddrPort(address); err != nil || !a.Addr().IsLoopback() {
		return fmt.Errorf("address %q: is not a port on loopback; write 127.0.0.1:5000, or 127.0.0.1:0 for any port", address)
	}

	listener, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}
	fmt.Fprintln(stdout, listener.Addr())

	server := &http.Server{Handler: newRegistry(), ReadHeaderTimeout: time.Minute}
	defer context.AfterFunc(ctx, func() { _ = server.Close() })()
	if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}
