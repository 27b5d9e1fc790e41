// Package metrics exports the status of a host of extensions to Prometheus. Hook points, hooks and their counters come
// from package datapath/metrics, which does not link gRPC. Register both:
//
//	registry.MustRegister(metrics.NewCollector(host.Status), datapathmetrics.NewCollector(host.List))
//
// The names begin with cnikit_extension_; docs/sdk/write-an-extension.md lists them. The number of series does not grow with
// the attachments.
package metrics
