// Package metrics exports the state of a node agent to Prometheus. It is a package of its own, so that other programs
// do not link the client library.
//
// [Engine] collects the metrics of a [reconcile.Engine], named cnikit_reconcile_*. [Topology] collects the metrics
// of an [overlay.Tracker] and its source, named cnikit_overlay_*. Their methods On… fit the callbacks of these types.
// Register both in your own registry, or pass them to [Handler]. [Func] defines further metrics.
//
// Labels never contain a node or a key, so the number of series does not grow with the network.
// A scrape does not wait for a round and does not read the kernel.
//
// See [monitoring] for alerting rules and a dashboard.
//
// [monitoring]: https://github.com/cnikit/cnikit/blob/main/docs/run/monitor.md
package metrics
