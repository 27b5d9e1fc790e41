// Package home creates and removes the traces of a cluster outside of its namespaces: a
// directory and cgroups. It can also remove them after the process of the cluster was
// killed. Start with [Open]. It is a separate package so that the command janitor does
// not need Kubernetes' client.
package home
