package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"reflect"
	"runtime"
	"strings"

	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/static"
	"github.com/google/go-containerregistry/pkg/v1/types"
)

// testImage is an image for the e2e tier, which runs this command instead of importing its libraries. Package
// internal/test/e2e/image describes the fields.
type testImage struct {
	Ref, Architecture    string
	Entrypoint, Cmd, Env []string
	testFiles
}

type testFiles struct {
	Files []struct {
		Path, From string
		Mode       fs.FileMode
		Content    []byte
	}
	Links map[string]string
}

// assemble writes the images that a JSON file lists.
func assemble(list, file string) error {
	text, err := os.ReadFile(list)
	if err != nil {
		return err
	}
	var wanted []testImage
	if err := json.Unmarshal(text, &wanted); err != nil {
		return fmt.Errorf("%s: %w", list, err)
	}

	var images []platformImage
	var layer v1.Layer
	for i, one := range wanted {
		// The images of Kubernetes' suite share one large layer.
		if i == 0 || !reflect.DeepEqual(one.testFiles, wanted[i-1].testFiles) {
			if layer, err = one.layer(); err != nil {
				return fmt.Errorf("image %s: %w", one.Ref, err)
			}
		}

		images = append(images, platformImage{
			name: one.Ref, arch: cmp.Or(one.Architecture, runtime.GOARCH), layer: layer,
			config: v1.Config{Entrypoint: one.Entrypoint, Cmd: one.Cmd, Env: one.Env},
		})
	}
	return writeImages(file, images)
}

// layer is not compressed, because the image stays on this machine.
func (t testFiles) layer() (_ v1.Layer, err error) {
	files := archive{}
	for _, f := range t.Files {
		if f.From != "" {
			if f.Content, err = os.ReadFile(f.From); err != nil {
				return nil, err
			}
		}
		files[strings.TrimPrefix(f.Path, "/")] = member{content: f.Content, mode: cmp.Or(f.Mode, executableMode)}
	}
	for name, target := range t.Links {
		files[strings.TrimPrefix(name, "/")] = member{link: target}
	}

	content, err := layerOf(files)
	return static.NewLayer(content, types.OCIUncompressedLayer), err
}
