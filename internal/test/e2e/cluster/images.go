package cluster

import (
	"context"
	"fmt"
	"maps"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"k8s.io/client-go/util/cert"

	"github.com/cnikit/cnikit/internal/test/e2e/image"
)

const (
	dnsImage          = "localhost/coredns:1"                          // in coredns.yaml
	clusterSuiteImage = "registry.k8s.io/e2e-test-images/agnhost:2.45" // in the suite of ClusterNetworkPolicy
)

// images returns the files that every node imports, the pause image first.
func (c *Cluster) images(ctx context.Context) ([]string, error) {
	images := []image.Image{c.programImage(PauseImage, "pause")}
	if c.options.DNS {
		images = append(images, c.programImage(dnsImage, "suite/coredns"))
	}
	if c.options.SuiteImages {
		more, err := c.suiteImages(ctx)
		if err != nil {
			return nil, fmt.Errorf("make images of the end-to-end suite: %w", err)
		}
		images = append(images, more...)
	}
	file := filepath.Join(c.home.Dir, "images.tar")
	if err := image.Write(ctx, file, images...); err != nil {
		return nil, fmt.Errorf("make images: %w", err)
	}
	return append([]string{file}, c.options.Images...), nil
}

// programImage returns an image with one static program.
func (c *Cluster) programImage(ref, program string) image.Image {
	path := "/" + filepath.Base(program)
	return image.Image{
		Ref: ref, Entrypoint: []string{path},
		Files: []image.File{{Path: path, From: c.options.Binaries.Path(program)}},
	}
}

// suiteImages returns the images for the network cases of the suite, with the names in
// the suite's own list. They differ only in their commands, so that all share one layer:
// agnhost, the suite's own server and client, and programs of this machine.
func (c *Cluster) suiteImages(ctx context.Context) ([]image.Image, error) {
	suite := c.options.Binaries.Path("suite/e2e.test")
	list, err := exec.CommandContext(ctx, suite, "--list-images").Output()
	if err != nil {
		return nil, fmt.Errorf("%s --list-images: %w", suite, err)
	}
	layer, err := c.suiteLayer(ctx)
	if err != nil {
		return nil, err
	}
	commands := map[string][2][]string{ // by name: entrypoint and default arguments
		"agnhost":                {{"/agnhost"}, {"pause"}},
		"busybox":                {nil, {"sh"}},
		"distroless-iptables":    {nil, {"sh"}},
		"glibc-dns-testing":      {nil, {"sh"}},
		"nginx":                  {nil, {"/agnhost", "netexec", "--http-port=80"}}, // its cases expect an answer
		"pause":                  {{"/agnhost"}, {"pause"}},
		"regression-issue-74839": {{"/regression-issue-74839"}, nil},
	}
	var images []image.Image
	refs := append(strings.Fields(string(list)), clusterSuiteImage)
	slices.Sort(refs)
	for _, ref := range slices.Compact(refs) {
		name, _, _ := strings.Cut(path.Base(ref), ":")
		command, wanted := commands[name]
		if !wanted || !strings.HasPrefix(ref, "registry.k8s.io/") { // the cases expect the other images to be missing
			continue
		}
		i := layer
		i.Ref, i.Entrypoint, i.Cmd = ref, command[0], command[1]
		images = append(images, i)
	}
	return images, nil
}

// suiteLayer returns an image without a name.
func (c *Cluster) suiteLayer(ctx context.Context) (image.Image, error) {
	i := image.Image{
		Links: map[string]string{"/agnhost-2": "agnhost", "/bin/sh": "bash", "/bin/nc": "nc.openbsd"},
		Env:   []string{"PATH=" + systemPath},
	}
	for _, name := range []string{"agnhost", "coredns", "regression-issue-74839"} {
		i.Files = append(i.Files, image.File{Path: "/" + name, From: c.options.Binaries.Path("suite/" + name)})
	}
	certificate, key, err := cert.GenerateSelfSignedCertKey("localhost", nil, nil)
	if err != nil {
		return i, err
	}
	i.Files = append(i.Files,
		image.File{Path: "/localhost.crt", Mode: 0o644, Content: certificate},
		image.File{Path: "/localhost.key", Mode: 0o644, Content: key},
		image.File{Path: "/etc/passwd", Mode: 0o644, Content: []byte("root:x:0:0:root:/:/bin/sh\n")},
		image.File{Path: "/etc/group", Mode: 0o644, Content: []byte("root:x:0:\n")},
		image.File{Path: "/etc/nsswitch.conf", Mode: 0o644, Content: []byte("hosts: files dns\n")},
		image.File{Path: "/tmp/.keep", Content: []byte{}}, image.File{Path: "/uploads/.keep", Content: []byte{}},
	)
	tools, err := machinePrograms(ctx, "bash", "conntrack", "curl", "dig", "getent", "ip",
		"nc.openbsd", "socat", "ss", "wget")
	if err != nil {
		return i, err
	}
	i.Files = append(i.Files, tools...)
	return i, addApplets(ctx, &i)
}

// machinePrograms returns programs of this machine with their libraries.
func machinePrograms(ctx context.Context, names ...string) ([]image.File, error) {
	from := map[string]string{} // path in the image: file
	for _, name := range names {
		program, err := exec.LookPath(name)
		if err != nil {
			return nil, fmt.Errorf("%w; install it, see scripts/setup.sh", err)
		}
		from["/bin/"+name] = program
		libraries, err := exec.CommandContext(ctx, "ldd", program).Output()
		if err != nil {
			return nil, fmt.Errorf("ldd %s: %w", program, err)
		}
		for word := range strings.FieldsSeq(string(libraries)) {
			if filepath.IsAbs(word) {
				from[word] = word
			}
		}
	}
	var files []image.File
	for _, name := range slices.Sorted(maps.Keys(from)) {
		files = append(files, image.File{Path: name, From: from[name]})
	}
	return files, nil
}

// addApplets adds busybox under the names of all commands that the image lacks.
func addApplets(ctx context.Context, i *image.Image) error {
	box, err := exec.LookPath("busybox")
	if err != nil {
		return fmt.Errorf("%w; install it, see scripts/setup.sh", err)
	}
	applets, err := exec.CommandContext(ctx, box, "--list").Output()
	if err != nil {
		return fmt.Errorf("busybox --list: %w", err)
	}
	there := map[string]bool{"/bin/busybox": true}
	for _, f := range i.Files {
		there[f.Path] = true
	}
	for name := range strings.FieldsSeq(string(applets)) {
		if at := "/bin/" + name; !there[at] && i.Links[at] == "" {
			i.Links[at] = "busybox"
		}
	}
	i.Files = append(i.Files, image.File{Path: "/bin/busybox", From: box})
	return nil
}
