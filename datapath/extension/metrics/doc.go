// Package metrics exports the status of an extension host to Prometheus. Hook points, hooks and their counters come
// from [github.com/cnikit/cnikit/datapath/metrics], which doesn't link gRPC. Register both:
//
//	registry.MustRegister(metrics.NewCollector(host.Status), datapathmetrics.NewCollector(host.List))
//
// All names begin with cnikit_extension_, and the number of series doesn't grow with the attachments:
//
//	up                   by extension and policy
//	idle                 by extension: it has the policy Always and has answered, but has no hook
//	call_seconds         by extension and phase
//	call_failures_total  by extension and phase
//	uses                 by extension and state: attached, unused, cached or omitted
//	attachments          by state: ready, degraded, waiting or recovered
//	attachments_broken   attachments with a fault that the host can't repair
//	repairs_total
//	loads_total
//	source_failed
package metrics
