// Package image writes a container image of static programs as a tar file, without a container
// engine. It is for tests, and for clusters whose nodes load images from files.
//
// It does not support base images, shells, package managers or registries. Start with [Write], or
// with [WriteAll] for several images. The command mkimage next to this package is a complete
// example.
//
// The file is an OCI image layout (image-spec, image-layout.md) with one manifest and one
// layer for each image. `ctr images import` reads the name from the annotation
// "io.containerd.image.name" of the manifest; all versions of `docker load` and `podman load` read
// manifest.json beside the layout. All times are zero and all owners are root, so that the same
// files give the same bytes and the same digest.
package image
