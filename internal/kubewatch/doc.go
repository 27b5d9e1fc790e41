// Package kubewatch lists and watches one resource of a Kubernetes API server with the reflector of client-go.
// All sources for Kubernetes use it. Start with [New] and [Watcher.Run].
//
// The reflector resumes watches, streams lists, backs off, and falls back to an unpaginated list when its continue
// token has expired. The package adds these protections:
//
//   - Each object is converted as soon as it is decoded, also within a plain list, so memory does not depend on the
//     size of objects.
//   - A watch is resumed after any interruption of less than 30 seconds; the reflector would list again
//     after most of them.
//   - The API server's resource version is checked before a watch is resumed, because etcd may have been restored
//     from a backup.
//   - Watchers whose context is from wait.WithOutages sit out an outage together: one cheap request probes the API
//     server, and its success restarts them all. It resets a watcher's back-off only once, until that watch has
//     worked again.
//   - Each request waits for the Retry-After of the last response.
//   - Failures, and a first list that is late, are reported with a fix.
//   - The CA file is read before each request.
//
// client-go before v0.35 streams lists only with KUBE_FEATURE_WatchListClient=true in the environment.
//
// [Informed] fills the same stores from the program's own informer instead, and a [Monitor] detects its outages.
// A [Share] lets one watcher serve further readers.
package kubewatch
