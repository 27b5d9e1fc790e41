// Package kube tests a node agent together with its manifest and Dockerfile, without a cluster. Start with [New].
//
// The agent runs on the nodes of package overlaytest as its DaemonSet describes it: with only the image's files, and
// with the container's command, environment, mounts, user and capabilities. It reaches a fake API server through its
// ServiceAccount, and each request that the manifest's RBAC rules don't allow fails the test.
//
// [Cluster.Apply] and [Cluster.Delete] change objects, and [Cluster.StopAPIServer] begins an outage. For a secondary
// network, [Cluster.Attach] does the work of Multus.
//
// # Limits
//
//   - The agent is the first container of the only DaemonSet. Sidecars, and init containers from other images, don't
//     run. Affinity, envFrom, TCP and gRPC probes, seccomp and SELinux are ignored. Volumes other than hostPath and
//     configMap are empty.
//   - Of the Dockerfile, only the last stage's COPY, ENV, ENTRYPOINT and CMD count, and not its base image.
//   - The API server sets no defaults and runs no controllers. Adding a pod to a node does not create its Pod object.
//   - Attach does not read a Pod's annotations or write its network status, and knows no option of Multus.
//   - The manifest is checked for common mistakes, and not by all of Kubernetes' rules.
package kube
