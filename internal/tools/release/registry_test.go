package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-containerregistry/pkg/name"
	"github.com/google/go-containerregistry/pkg/v1/remote"
	"github.com/stretchr/testify/require"
)

func TestPush(t *testing.T) {
	c := newClone(t)
	require.Contains(t, c.must("image", "-arch=arm64", "-version=v0.1.0"), "localhost/cnikit:v0.1.0")
	file := filepath.Join(c.root, "cnikit.tar")

	t.Run("keeps the digest of the file", func(t *testing.T) {
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		r, w := io.Pipe()
		go func() { w.CloseWithError(run(ctx, "", []string{"registry", "127.0.0.1:0"}, w, w)) }()
		address, err := bufio.NewReader(r).ReadString('\n')
		require.NoError(t, err)

		image := strings.TrimSpace(address) + "/a/b:c"
		digest := strings.TrimSpace(clone{t, c.root}.must("push", file, image))
		require.Contains(t, execute(t, c.root, "tar", "-xOf", file, "index.json"), `"digest":"`+digest+`"`)
		ref, err := name.ParseReference(image)
		require.NoError(t, err)
		pushed, err := remote.Head(ref)
		require.NoError(t, err)
		require.Equal(t, digest, pushed.Digest.String())

		stop()
		_, err = io.ReadAll(r)
		require.NoError(t, err)
	})
	t.Run("uses the credentials of docker login", func(t *testing.T) {
		registry := newRegistry()
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if user, password, _ := r.BasicAuth(); user != "user" || password != "password" {
				w.Header().Set("WWW-Authenticate", `Basic realm="test"`)
				w.WriteHeader(http.StatusUnauthorized)
				return
			}
			registry.ServeHTTP(w, r)
		}))
		defer server.Close()
		address := server.Listener.Addr().String()
		_, err := push(t.Context(), file, address+"/cnikit:v1")
		require.ErrorContains(t, err, `"docker login `+address+`"`)

		clone{t, os.Getenv("DOCKER_CONFIG")}.write("config.json",
			fmt.Sprintf(`{"auths": {%q: {"username": "user", "password": "password"}}}`, address))
		out := clone{t, c.root}.must("image", "-arch=arm64", "-registry", address)
		require.Contains(t, out, "pushed "+address+"/cnikit:dev-")
	})
	t.Run("refuses", func(t *testing.T) {
		address := startRegistry(t)
		_, err := push(t.Context(), file, address+"/cnikit")
		require.ErrorContains(t, err, "write registry, path and tag")
		_, err = push(t.Context(), filepath.Join(c.root, "LICENSE"), address+"/cnikit:v1")
		require.ErrorContains(t, err, `an archive from "make image"`)
	})
}

func TestRegistryNeedsAnAddressOnLoopback(t *testing.T) {
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	for _, address := range []string{":0", "127.0.0.1"} {
		require.ErrorContains(t, serve(ended, address, io.Discard), "is not a port on loopback")
	}
}
