package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"maps"
	"os"
	"path"
	"slices"
	"strings"
	"time"

	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/empty"
	"github.com/google/go-containerregistry/pkg/v1/layout"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/tarball"
	"github.com/google/go-containerregistry/pkg/v1/types"
)

// platformImage describes an image for one architecture. It has one layer, and no base image.
type platformImage struct {
	name   string // with registry, path and tag
	arch   string
	config v1.Config
	layer  v1.Layer
}

// layerOf returns the uncompressed layer with some files and their parent directories.
func layerOf(files archive) ([]byte, error) {
	all := maps.Clone(files)
	for name := range files {
		for dir := path.Dir(name); dir != "." && dir != "/"; dir = path.Dir(dir) {
			all[dir+"/"] = member{}
		}
	}

	var layer bytes.Buffer
	err := all.write(&layer)
	return layer.Bytes(), err
}

// build returns the image. Its time is fixed, so that the same files give the same digest.
func (p platformImage) build() (v1.Image, error) {
	created := v1.Time{Time: time.Unix(0, 0).UTC()}
	base := mutate.ConfigMediaType(mutate.MediaType(empty.Image, types.OCIManifestSchema1), types.OCIConfigJSON)
	base, err := mutate.ConfigFile(base, &v1.ConfigFile{
		OS: "linux", Architecture: p.arch, Created: created, Config: p.config, RootFS: v1.RootFS{Type: "layers"},
	})
	if err != nil {
		return nil, err
	}

	return mutate.Append(base, mutate.Addendum{Layer: p.layer, History: v1.History{Created: created}})
}

// writeImages writes an OCI layout as a tar file, for "ctr images import", "podman load" and "docker load". Images with
// the same name become one image for several platforms.
func writeImages(file string, images []platformImage) error {
	platforms := map[string][]mutate.IndexAddendum{}
	var forDocker tarball.Manifest
	for _, p := range images {
		image, err := p.build()
		if err != nil {
			return err
		}

		if platforms[p.name] == nil { // Docker's format has one platform for a name
			manifest, err := image.Manifest()
			if err != nil {
				return err
			}
			forDocker = append(forDocker, tarball.Descriptor{
				RepoTags: []string{p.name}, Config: blobPath(manifest.Config), Layers: []string{blobPath(manifest.Layers[0])},
			})
		}

		described := v1.Descriptor{Platform: &v1.Platform{OS: "linux", Architecture: p.arch}}
		platforms[p.name] = append(platforms[p.name], mutate.IndexAddendum{Add: image, Descriptor: described})
	}

	var entries []mutate.IndexAddendum
	for _, name := range slices.Sorted(maps.Keys(platforms)) {
		entries = append(entries, indexEntry(name, platforms[name]))
	}
	return writeLayout(file, mutate.AppendManifests(empty.Index, entries...), forDocker)
}

func blobPath(d v1.Descriptor) string { return path.Join("blobs", d.Digest.Algorithm, d.Digest.Hex) }

// indexEntry names an image. containerd and Podman read the first annotation, and skopeo the second.
func indexEntry(name string, platforms []mutate.IndexAddendum) mutate.IndexAddendum {
	entry := platforms[0]
	if len(platforms) > 1 {
		entry = mutate.IndexAddendum{Add: mutate.AppendManifests(empty.Index, platforms...)}
	}

	entry.Annotations = map[string]string{
		"io.containerd.image.name":          name,
		"org.opencontainers.image.ref.name": name[strings.LastIndexByte(name, ':')+1:],
	}
	return entry
}

// writeLayout packs the layout together with manifest.json, which is all that Docker's classic image store reads.
func writeLayout(file string, index v1.ImageIndex, forDocker tarball.Manifest) error {
	dir, err := os.MkdirTemp("", "cnikit-image-")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()

	if _, err := layout.Write(dir, index); err != nil {
		return err
	}
	files, err := readDirectory(os.DirFS(dir), "")
	if err != nil {
		return err
	}

	manifest, err := json.Marshal(forDocker)
	if err != nil {
		return err
	}
	files["manifest.json"] = member{content: manifest}

	f, err := os.Create(file)
	if err != nil {
		return err
	}
	err = files.write(f)
	return errors.Join(err, f.Close())
}
