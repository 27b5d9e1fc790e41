package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"time"
)

// clientSide makes Helm 4 patch objects as Helm 3 does. Its server-side apply refuses to change a field that kubectl
// has patched. Helm records the choice, so later upgrades of the release need no flag that Helm 3 lacks.
const clientSide = "--server-side=false"

// exitFault is the exit code of kubectl-cnikit for a faulty network.
const exitFault = 2

// helmPatience is how long Helm gets to mark an interrupted release as failed, or to report its status.
const helmPatience = 15 * time.Second

// deploy builds the image, brings it to the nodes, installs or upgrades the chart, and tests the network. It examines
// cluster and values first, because the build takes minutes.
func (j *job) deploy(ctx context.Context) error {
	c, err := j.examineCluster(ctx)
	if err != nil {
		return err
	}
	helm, err := j.helm(ctx)
	if err != nil {
		return err
	}
	dryRun := j.upgradeArgs(c, builtImage{repository: "localhost/cnikit"}, "--dry-run=server")
	if _, err := j.output(ctx, helm, dryRun...); err != nil {
		return j.explainPending(ctx, c, helm, err)
	}

	j.arch = cmp.Or(j.arch, c.arch, j.defaultArch())
	image, err := j.buildImage(ctx)
	if err != nil {
		return err
	}
	if !j.skipTest {
		if err := j.compile(ctx, platform{runtime.GOOS, runtime.GOARCH}, j.path("bin"), kubectlPackage); err != nil {
			return err
		}
	}

	if j.registry != "" {
		err = j.push(ctx, image)
	} else {
		err = j.loadIntoKind(ctx, c, image)
	}
	if err != nil {
		return err
	}

	if err := j.writeChart(image); err != nil {
		return err
	}

	fmt.Fprintf(j.stdout, "installing %s into the context %s\n", image.name(), c.context)
	if err := j.upgrade(ctx, c, helm, image); err != nil {
		return j.explainPending(context.WithoutCancel(ctx), c, helm, err)
	}
	return j.awaitRelease(ctx, c, helm)
}

// upgrade runs "helm upgrade". It passes an interrupt on, because a killed Helm leaves the release pending.
func (j *job) upgrade(ctx context.Context, c cluster, helm string, image builtImage) error {
	cmd := j.command(ctx, helm, j.upgradeArgs(c, image)...)
	cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) }
	cmd.WaitDelay = helmPatience
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("helm upgrade: %w; its messages are above", err)
	}
	return nil
}

// explainPending adds the fix to Helm's error if the release is pending, which blocks every upgrade. Only the user
// knows whether another run is still active, so the release stays as it is.
func (j *job) explainPending(ctx context.Context, c cluster, helm string, failure error) error {
	ctx, cancel := context.WithTimeout(ctx, helmPatience)
	defer cancel()

	release, _ := j.status(ctx, c, helm) // there may be none
	if !strings.HasPrefix(release.Info.Status, "pending-") {
		return failure
	}
	return fmt.Errorf("%w\nRevision %d is %s. Unless another run is still active, apply it again, and then deploy:\n  %s",
		failure, release.Version, release.Info.Status, j.rollbackCommand(c, helm, release.Version))
}

// helmStatus is the last revision of the release.
type helmStatus struct {
	Version int
	Info    struct{ Status string }
	Config  struct{ Uninstall bool }
}

func (j *job) status(ctx context.Context, c cluster, helm string) (release helmStatus, _ error) {
	out, err := j.output(ctx, helm, "status", "cnikit", "--kube-context", c.context, "-n", j.namespace, "--output=json")
	if err != nil {
		return release, err
	}
	if err := json.Unmarshal([]byte(out), &release); err != nil {
		return release, fmt.Errorf("read helm status: %w", err)
	}
	return release, nil
}

func (j *job) rollbackCommand(c cluster, helm string, revision int) string {
	return fmt.Sprintf("%s --kube-context %s -n %s rollback cnikit %d %s",
		helm, c.context, j.namespace, revision, clientSide)
}

// awaitRelease waits for the agents and tests their network, or waits for the pods that remove the network.
func (j *job) awaitRelease(ctx context.Context, c cluster, helm string) error {
	release, err := j.status(ctx, c, helm)
	if err != nil {
		return err
	}

	if release.Config.Uninstall {
		_, err := rollout{j, c.context, "cnikit-uninstall"}.await(ctx)
		return err
	}

	updated, err := rollout{j, c.context, "cnikit"}.await(ctx)
	if updated && !j.skipTest {
		err = j.test(ctx, c)
	}
	if err == nil || release.Version == 1 { // a first install has nothing to roll back to
		return err
	}

	return fmt.Errorf("%w\nFix the cause and deploy again, or roll back to the revision before this run:\n  %s\n"+
		"If that revision was broken too, choose an earlier one from \"helm history\"",
		err, j.rollbackCommand(c, helm, release.Version-1))
}

// test runs "kubectl cnikit test". On a first install, the Nodes and then the DNS pods become ready after the agents.
func (j *job) test(ctx context.Context, c cluster) error {
	fmt.Fprintln(j.stdout, "testing the network; SKIP_TEST=yes skips this")
	for _, objects := range [][2]string{{"nodes", "kubernetes.io/os=linux"}, {"pods", "k8s-app=kube-dns"}} {
		limited, cancel := context.WithTimeout(ctx, time.Minute) // kubectl's own timeout may apply to each object
		// The test reports what stays unready.
		_, _ = j.output(limited, "kubectl", "--context", c.context, "--namespace=kube-system",
			"wait", objects[0], "--selector="+objects[1], "--for=condition=Ready", "--timeout=1m")
		cancel()
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}

	// Ctrl-C reaches the test through the terminal. A second signal would stop it before it has deleted its namespace.
	cmd := j.command(context.WithoutCancel(ctx), j.path("bin/kubectl-cnikit"),
		"test", "--context", c.context, "-n", j.namespace, "--copy-pull-secrets")
	err := cmd.Run()
	switch {
	case err == nil || ctx.Err() != nil:
		return ctx.Err()
	case cmd.ProcessState.ExitCode() == exitFault:
		return fmt.Errorf("the release is installed, but its test has found a fault; SKIP_TEST=yes skips the test. "+
			"To repeat it, run:\n  %s", cmd)
	}

	fmt.Fprintf(j.stdout, "the installation succeeded, but the test could not run in full (%v); "+
		"to repeat it, run:\n  %s\n", err, cmd)
	return nil
}

// cluster is the target of deploy.
type cluster struct {
	context string // each command names it, because the user may switch contexts during the build
	kind    string // the kind cluster's name; set only without a registry
	arch    string // the architectures of its nodes, comma-separated
}

// examineCluster describes the cluster of the current context. It refuses a kind cluster that runs kindnet.
func (j *job) examineCluster(ctx context.Context) (c cluster, err error) {
	if c.context, err = j.output(ctx, "kubectl", "config", "current-context"); err != nil {
		return c, fmt.Errorf("find the cluster: %w; install kubectl, and set KUBECONFIG or select a context", err)
	}
	if j.registry == "" {
		if c.kind, err = j.kindCluster(ctx, c.context); err != nil {
			return c, err
		}
	}

	nodes, err := j.output(ctx, "kubectl", "--context", c.context, "get", "nodes", "--selector=kubernetes.io/os=linux",
		"--output=jsonpath={.items[*].status.nodeInfo.architecture}")
	if err != nil {
		return c, err
	}
	c.arch = strings.Join(slices.Compact(slices.Sorted(strings.FieldsSeq(nodes))), ",")

	if !strings.HasPrefix(c.context, "kind-") {
		return c, nil
	}
	kindnet, err := j.output(ctx, "kubectl", "--context", c.context, "--namespace", "kube-system",
		"get", "daemonset", "kindnet", "--ignore-not-found", "--output=name")
	if kindnet != "" {
		return c, fmt.Errorf("context %s: the cluster already runs kindnet; "+
			"create it with \"networking: {disableDefaultCNI: true}\" in kind's configuration", c.context)
	}
	return c, err
}

// kindCluster returns the name of the cluster for which kind has written a context.
func (j *job) kindCluster(ctx context.Context, kubeContext string) (string, error) {
	const fix = "name a registry that the nodes can pull from, as in \"make deploy REGISTRY=registry.example/team\""
	name, ok := strings.CutPrefix(kubeContext, "kind-")
	if !ok {
		return "", fmt.Errorf("REGISTRY is missing, and the context %q is not a kind cluster; %s", kubeContext, fix)
	}

	clusters, err := j.output(ctx, "kind", "get", "clusters")
	if err != nil {
		return "", fmt.Errorf("REGISTRY is missing: %w; install kind, or %s", err, fix)
	}
	if !slices.Contains(strings.Fields(clusters), name) {
		return "", fmt.Errorf("REGISTRY is missing, and kind does not list the cluster %q on this machine; %s", name, fix)
	}
	return name, nil
}

func (j *job) loadIntoKind(ctx context.Context, c cluster, image builtImage) error {
	if err := j.command(ctx, "kind", "load", "image-archive", image.file, "--name", c.kind).Run(); err != nil {
		return fmt.Errorf("kind load: %w; its messages are above", err)
	}
	return nil
}

// upgradeArgs returns the arguments of "helm upgrade". A values file replaces the values of earlier runs, so that
// removing a line takes effect; without a file they stay, except uninstall. The image digest is cleared, because one
// from an earlier run would override the tag.
func (j *job) upgradeArgs(c cluster, image builtImage, further ...string) []string {
	earlier := []string{"--reset-then-reuse-values", "--set-json=uninstall=false"} // any --set flag overrides it
	if j.values != "" || slices.ContainsFunc(j.helmFlags, regexp.MustCompile(`^(-f|--values)`).MatchString) {
		earlier = []string{"--reset-values"}
	}

	args := []string{
		"upgrade", "--install", "cnikit", chartDir, "--kube-context", c.context, "--namespace", j.namespace,
		"--create-namespace",
		"--set-string", fmt.Sprintf("image.repository=%s,image.tag=%s,image.digest=", image.repository, image.tag),
	}
	if j.values != "" {
		args = append(args, "--values", j.values)
	}

	method := clientSide
	if slices.Contains(j.helmFlags, "--force-conflicts") {
		method = "--server-side=true" // Helm refuses that flag otherwise
	}
	return slices.Concat(args, earlier, []string{method}, j.helmFlags, further)
}

// helm returns the path of the pinned helm.
func (j *job) helm(ctx context.Context) (string, error) {
	return j.output(ctx, j.path("scripts/helm.sh"))
}
