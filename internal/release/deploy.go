package main

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// deploy builds the image, brings it to the nodes, and installs or upgrades the chart. It examines cluster and values
// first, because the build takes minutes.
func (j *job) deploy(ctx context.Context) error {
	c, err := j.examine(ctx)
	if err != nil {
		return err
	}
	helm, err := j.helm(ctx)
	if err != nil {
		return err
	}
	if _, err := j.output(ctx, helm,
		j.upgrade(c, built{repository: "localhost/cnikit"}, "--dry-run=server")...); err != nil {
		return err
	}
	j.arch = cmp.Or(j.arch, c.arch, j.defaultArch())
	image, err := j.buildImage(ctx)
	if err != nil {
		return err
	}
	if j.registry != "" {
		err = j.push(ctx, image)
	} else {
		err = j.load(ctx, c, image)
	}
	if err != nil {
		return err
	}
	fmt.Fprintf(j.stdout, "installing %s into the context %s\n", image.name(), c.context)
	if err := j.command(ctx, helm, j.upgrade(c, image)...).Run(); err != nil {
		return fmt.Errorf("helm upgrade: %w; its messages are above", err)
	}
	// The --wait of helm ends while maxUnavailable of the agents are not ready.
	if err := j.command(ctx, "kubectl", "--context", c.context, "--namespace", j.namespace,
		"rollout", "status", "daemonset", "cnikit", "--timeout=10m").Run(); err != nil {
		return fmt.Errorf("the agents are installed, but not all are ready yet: %w; "+
			"\"kubectl -n %s describe pods -l app.kubernetes.io/name=cnikit\" shows the reason", err, j.namespace)
	}
	return nil
}

// cluster is the target of deploy.
type cluster struct {
	context string // each command names it, because the user may switch contexts during the build
	kind    string // the name for kind; set only without a registry
	arch    string // of its nodes, with commas
}

func (j *job) examine(ctx context.Context) (c cluster, err error) {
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
		return c, fmt.Errorf("context %s: the cluster has the network kindnet; "+
			"create it with \"networking: {disableDefaultCNI: true}\" in the configuration of kind", c.context)
	}
	return c, err
}

// kindCluster returns the name of the cluster for which kind has written a context.
func (j *job) kindCluster(ctx context.Context, kubeContext string) (string, error) {
	const wayOut = "name a registry from which its nodes pull, as in \"make deploy REGISTRY=registry.example/team\""
	name, ok := strings.CutPrefix(kubeContext, "kind-")
	if !ok {
		return "", fmt.Errorf("REGISTRY is missing, and the context %q is not a cluster of kind; %s", kubeContext, wayOut)
	}
	clusters, err := j.output(ctx, "kind", "get", "clusters")
	if err != nil {
		return "", fmt.Errorf("REGISTRY is missing: %w; install kind, or %s", err, wayOut)
	}
	if !slices.Contains(strings.Fields(clusters), name) {
		return "", fmt.Errorf("REGISTRY is missing, and kind does not list the cluster %q on this machine; %s", name, wayOut)
	}
	return name, nil
}

func (j *job) load(ctx context.Context, c cluster, image built) error {
	if err := j.command(ctx, "kind", "load", "image-archive", image.file, "--name", c.kind).Run(); err != nil {
		return fmt.Errorf("kind load: %w; its messages are above", err)
	}
	return nil
}

// upgrade returns the arguments of helm. A file of values replaces the values of earlier runs, so that a removed line
// takes effect; without one they stay. An earlier digest would override the tag.
func (j *job) upgrade(c cluster, image built, further ...string) []string {
	earlier := "--reset-then-reuse-values"
	if j.values != "" || slices.ContainsFunc(j.helmFlags, regexp.MustCompile(`^(-f|--values)`).MatchString) {
		earlier = "--reset-values"
	}
	args := []string{
		"upgrade", "--install", "cnikit", chartDir, "--kube-context", c.context, "--namespace", j.namespace,
		"--create-namespace", earlier,
		"--set-string", fmt.Sprintf("image.repository=%s,image.tag=%s,image.digest=", image.repository, image.tag),
	}
	if j.values != "" {
		args = append(args, "--values", j.values)
	}
	return slices.Concat(args, j.helmFlags, further)
}

// helm returns the path of the pinned helm.
func (j *job) helm(ctx context.Context) (string, error) {
	return j.output(ctx, j.path("scripts/helm.sh"))
}
