// Package segments is the feature of package agent that keeps layer 2 networks across nodes, such as those of tenants
// or VMs.
package segments
