package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

const (
	deployDir = "examples/bridge-vxlan/deploy"
	chartDir  = deployDir + "/chart"

	uninstallPage = "https://github.com/cnikit/cnikit/blob/main/docs/run/upgrade.md#uninstall-without-helm"
)

// addChart adds the chart of a release, and the manifests made from it.
func (j *job) addChart(ctx context.Context, files map[string][]byte, image builtImage) error {
	chart, err := j.trackedFiles(ctx, chartDir, "cnikit/", ".")
	if err != nil {
		return err
	}

	name := "cnikit-" + j.chartVersion() + ".tgz" // the name that helm gives
	if files[name], err = j.packChart(chart, image); err != nil {
		return err
	}
	if err := os.WriteFile(filepath.Join(j.work, name), files[name], 0o600); err != nil {
		return err
	}

	return j.addManifests(ctx, files, filepath.Join(j.work, name))
}

// writeChart packs the work tree's chart for an image, so that the manual's Helm commands work as they do with a
// release. The file is named after the tag, so that a later build does not replace the chart of a running version.
func (j *job) writeChart(image builtImage) error {
	chart, err := readDirectory(os.DirFS(j.path(chartDir)), "cnikit/")
	if err != nil {
		return err
	}

	packed, err := j.packChart(chart, image)
	if err != nil {
		return err
	}

	file := j.path("bin/cnikit-" + image.tag + ".tgz")
	if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
		return err
	}
	if err := os.WriteFile(file, packed, 0o644); err != nil {
		return err
	}
	fmt.Fprintf(j.stdout, "wrote the chart for this image; for Helm commands, set CHART=%s\n", file)
	return nil
}

func (j *job) chartVersion() string {
	return cmp.Or(strings.TrimPrefix(j.version, "v"), "0.0.0-dev")
}

// packChart makes an image the chart's default, and packs the chart. "helm package" would record the files'
// modification times.
func (j *job) packChart(chart archive, image builtImage) ([]byte, error) {
	if err := errors.Join(
		chart.setYAMLValue("cnikit/Chart.yaml", "version", j.chartVersion()),
		chart.setYAMLValue("cnikit/Chart.yaml", "appVersion", image.tag),
		chart.setYAMLValue("cnikit/values.yaml", "  repository", image.repository),
	); err != nil {
		return nil, err
	}
	return chart.pack()
}

// addManifests renders the packed chart for those who install and uninstall with kubectl.
func (j *job) addManifests(ctx context.Context, files map[string][]byte, chart string) error {
	helm, err := j.helm(ctx)
	if err != nil {
		return err
	}

	for _, m := range []struct{ file, flag, purpose string }{
		{"cnikit.yaml", "--no-hooks", "the chart with its default values, for Kubernetes 1.30 or newer"},
		{"uninstall.yaml", "--set=uninstall=true", "removes the network from drained nodes (" + uninstallPage + ")"},
	} {
		objects, err := j.output(ctx, helm, "template", "cnikit", chart, "--namespace", "kube-system", m.flag)
		if err != nil {
			return err
		}
		files[m.file] = fmt.Appendf(nil, "# cnikit %s: %s.\n%s\n", j.version, m.purpose, objects)
	}
	return nil
}

// addDeployFiles adds the other files that the manual uses: the kustomize base, presets, alerts and host settings.
func (j *job) addDeployFiles(ctx context.Context, files map[string][]byte) error {
	const prefix, preset = "cnikit-deploy/", "from-flannel.yaml"
	all, err := j.trackedFiles(ctx, deployDir, prefix, ":(glob)*.yaml", "components", "host", "monitoring")
	if err != nil {
		return err
	}

	files[preset] = all[prefix+preset].content // also by itself, because the agent's messages name it
	files["cnikit-deploy-"+j.version+".tar.gz"], err = all.pack()
	return err
}

// trackedFiles reads the files in dir that git tracks and a pathspec matches. Their names get the prefix.
func (j *job) trackedFiles(ctx context.Context, dir, prefix string, pathspecs ...string) (archive, error) {
	names, err := j.output(ctx, "git", append([]string{"-C", dir, "ls-files", "-z", "--"}, pathspecs...)...)
	if err != nil {
		return nil, err
	}

	files := archive{}
	for name := range strings.SplitSeq(strings.TrimSuffix(names, "\x00"), "\x00") {
		content, err := os.ReadFile(j.path(dir + "/" + name))
		if err != nil {
			return nil, err
		}
		files[prefix+name] = member{content: content}
	}
	return files, nil
}
