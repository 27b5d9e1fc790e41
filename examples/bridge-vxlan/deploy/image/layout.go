package image

import (
	"archive/tar"
	"compress/gzip"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"hash"
	"io"
	"maps"
	"reflect"
	"slices"
	"strings"
)

// The media types of the OCI image specification, version 1.
const (
	indexType    = "application/vnd.oci.image.index.v1+json"
	manifestType = "application/vnd.oci.image.manifest.v1+json"
	configType   = "application/vnd.oci.image.config.v1+json"
	layerType    = "application/vnd.oci.image.layer.v1.tar"
)

var errChanged = errors.New("a file changed while it was read; try again")

// descriptor refers to a blob, see descriptor.md.
type descriptor struct {
	MediaType   string            `json:"mediaType"`
	Digest      string            `json:"digest"`
	Size        int64             `json:"size"` // bytes
	Platform    *platform         `json:"platform,omitempty"`
	Annotations map[string]string `json:"annotations,omitempty"`
}

type platform struct {
	Architecture string `json:"architecture"`
	OS           string `json:"os"`
}

// list is an index or a manifest.
type list struct {
	SchemaVersion int          `json:"schemaVersion"`
	MediaType     string       `json:"mediaType"`
	Config        *descriptor  `json:"config,omitempty"`
	Layers        []descriptor `json:"layers,omitempty"`
	Manifests     []descriptor `json:"manifests,omitempty"`
}

// config is the configuration of containers, see config.md.
type config struct {
	Created string `json:"created"`
	platform
	Config process `json:"config"`
	RootFS rootFS  `json:"rootfs"`
}

// process holds the defaults with which a runtime starts a container of the image.
type process struct {
	Entrypoint []string
	Cmd        []string          `json:",omitempty"`
	Env        []string          `json:",omitempty"`
	Labels     map[string]string `json:",omitempty"`
}

type rootFS struct {
	Type    string   `json:"type"`
	DiffIDs []string `json:"diff_ids"`
}

// dockerManifest is an entry of manifest.json, which Docker reads.
type dockerManifest struct {
	Config   string
	RepoTags []string
	Layers   []string
}

// content is an image with its parts of the layout.
type content struct {
	Image
	layer            layer
	blob             descriptor // of the layer
	diffID           string     // the digest of the uncompressed layer
	config, manifest []byte
}

// writeLayout writes the OCI image layout. The layers come last, so that a reader already knows which images use each
// one. A blob that several images share is written once.
func writeLayout(tw *tar.Writer, images []content) error {
	if err := measureAll(images); err != nil {
		return err
	}

	index := list{SchemaVersion: 2, MediaType: indexType}
	var names []dockerManifest
	files := map[string][]byte{} // all except the layers
	layers := map[string]content{}
	platforms := map[string][]descriptor{} // by Ref
	for _, i := range images {
		conf, manifest := describe(configType, i.config), describe(manifestType, i.manifest)
		files[conf.path()] = i.config
		files[manifest.path()] = i.manifest
		layers[i.blob.path()] = i

		manifest.Platform = i.platform()
		platforms[i.Ref] = append(platforms[i.Ref], manifest)
		if len(platforms[i.Ref]) == 1 {
			name := dockerManifest{Config: conf.path(), RepoTags: []string{i.Ref}, Layers: []string{i.blob.path()}}
			names = append(names, name)
		}
	}

	for _, name := range names {
		ref := name.RepoTags[0]
		index.Manifests = append(index.Manifests, indexEntry(ref, platforms[ref], files))
	}

	order := append([]string{"oci-layout", "index.json", "manifest.json"}, slices.Sorted(maps.Keys(files))...)
	files["oci-layout"] = encode(map[string]string{"imageLayoutVersion": "1.0.0"})
	files["index.json"] = encode(index)
	files["manifest.json"] = encode(names)
	for _, name := range order {
		err := writeHeader(tw, name, int64(len(files[name])))
		if err == nil {
			_, err = tw.Write(files[name])
		}
		if err != nil {
			return fmt.Errorf("write %s: %w", name, err)
		}
	}

	for _, name := range slices.Sorted(maps.Keys(layers)) {
		if err := layers[name].writeBlob(tw); err != nil {
			return fmt.Errorf("write image %s: %w", layers[name].Ref, err)
		}
	}
	return tw.Close()
}

// measureAll computes the descriptors. It does not read an image again if the previous image has
// the same layer.
func measureAll(images []content) error {
	for n := range images {
		i := &images[n]
		if n > 0 && i.Compress == images[n-1].Compress && reflect.DeepEqual(i.layer, images[n-1].layer) {
			i.blob, i.diffID = images[n-1].blob, images[n-1].diffID
		} else if err := i.measure(); err != nil {
			return fmt.Errorf("write image %s: %w", i.Ref, err)
		}

		i.config = encode(config{
			Created: "1970-01-01T00:00:00Z", platform: *i.platform(),
			Config: process{Entrypoint: i.Entrypoint, Cmd: i.Cmd, Env: i.Env, Labels: i.Labels},
			RootFS: rootFS{Type: "layers", DiffIDs: []string{i.diffID}},
		})
		conf := describe(configType, i.config)
		i.manifest = encode(list{
			SchemaVersion: 2, MediaType: manifestType, Config: &conf, Layers: []descriptor{i.blob},
		})
	}
	return nil
}

// indexEntry returns the entry of a name in the index. Several manifests get an index of their own,
// which it adds to blobs.
func indexEntry(ref string, manifests []descriptor, blobs map[string][]byte) descriptor {
	d := manifests[0]
	if len(manifests) > 1 {
		inner := encode(list{SchemaVersion: 2, MediaType: indexType, Manifests: manifests})
		d = describe(indexType, inner)
		blobs[d.path()] = inner
	}

	d.Annotations = map[string]string{
		"io.containerd.image.name":          ref,
		"org.opencontainers.image.ref.name": ref[strings.LastIndexByte(ref, ':')+1:],
	}
	return d
}

func (i Image) platform() *platform { return &platform{Architecture: i.Architecture, OS: "linux"} }

// path returns the path of a blob in the layout.
func (d descriptor) path() string { return "blobs/" + strings.Replace(d.Digest, ":", "/", 1) }

func describe(mediaType string, content []byte) descriptor {
	sum := sha256.New()
	sum.Write(content)
	return descriptor{MediaType: mediaType, Digest: digest(sum), Size: int64(len(content))}
}

func digest(sum hash.Hash) string { return "sha256:" + hex.EncodeToString(sum.Sum(nil)) }

// encode marshals a value that can't fail to marshal.
func encode(value any) []byte {
	data, err := json.Marshal(value)
	if err != nil {
		panic(err)
	}
	return data
}

func writeHeader(tw *tar.Writer, name string, size int64) error {
	return tw.WriteHeader(&tar.Header{Typeflag: tar.TypeReg, Name: name, Mode: 0o644, Size: size})
}

// measure sets blob and diffID. It writes the layer without storing it.
func (c *content) measure() error {
	sum, plain := sha256.New(), sha256.New()
	var size counter
	if err := c.writeLayer(io.MultiWriter(sum, &size), plain); err != nil {
		return err
	}

	c.blob = descriptor{MediaType: layerType, Digest: digest(sum), Size: int64(size)}
	c.diffID = c.blob.Digest
	if c.Compress {
		c.blob.MediaType += "+gzip"
		c.diffID = digest(plain)
	}
	return nil
}

// writeLayer writes the layer to blob. If it compresses the layer, plain gets the uncompressed bytes.
func (c content) writeLayer(blob, plain io.Writer) error {
	if !c.Compress {
		return c.layer.write(blob)
	}

	compressed, _ := gzip.NewWriterLevel(blob, gzip.BestSpeed) // a valid level; each layer is compressed twice
	if err := c.layer.write(io.MultiWriter(compressed, plain)); err != nil {
		return err
	}
	return compressed.Close()
}

// writeBlob writes the measured layer.
func (c content) writeBlob(tw *tar.Writer) error {
	if err := writeHeader(tw, c.blob.path(), c.blob.Size); err != nil {
		return err
	}

	sum := sha256.New()
	if err := c.writeLayer(io.MultiWriter(tw, sum), io.Discard); err != nil {
		return err
	}
	if digest(sum) != c.blob.Digest {
		return errChanged
	}
	return nil
}

// counter counts the bytes written to it.
type counter int64

func (c *counter) Write(p []byte) (int, error) {
	*c += counter(len(p))
	return len(p), nil
}
