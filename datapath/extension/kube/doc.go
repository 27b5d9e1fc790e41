// Package kube registers extensions by the cluster-wide custom resource DatapathExtension, and reports their health
// in its status.
//
//	apiVersion: cnikit.io/v1alpha1
//	kind: DatapathExtension
//	metadata:
//	  name: ports.example.com
//	spec:
//	  attachmentPolicy: Eventually
//	  version: "1"
//
// Apply manifests.yaml of this directory, bind its ClusterRole to the agent's ServiceAccount, and pass a [Source] to
// the host. The package does not start extensions: each is a DaemonSet of its own.
//
// Every agent receives every change to the resource, so status.nodes is limited to about 100 nodes, with room for 50
// failing ones. The entry of a deleted node stays until you remove it.
package kube
