// Package metrics exports the hook points, hooks and counters of [github.com/cnikit/cnikit/datapath/attach] to
// Prometheus.
//
//	registry.MustRegister(metrics.NewCollector(func() ([]attach.Status, error) {
//		return attach.List("/sys/fs/bpf/acme")
//	}))
//
// Each scrape reads the kernel, so the collector also works outside the agent's process.
//
// # Metrics
//
// All names begin with cnikit_datapath_.
//
//	read_failed              1 if some attachments could not be read; the others are still reported
//
// With the label attachment:
//
//	generation               the number of the active generation, or 0
//	generations              loaded generations, by state
//	points                   hook points, by program and state: attached, gone, taken or unreadable
//
// With the labels attachment, entrypoint, owner and hook:
//
//	hook_info                1, with kind and composition
//	slot_empty               1 if a slot is not filled; only for slots
//	hook_runs_total          runs
//	hook_terminations_total  ended runs (pre hooks) or replaced verdicts (post hooks)
//	hook_verdicts_total      runs by verdict: -1 to 9, or "other"; only verdicts that occurred
//
// The counters need Options.Counters of package datapath, and begin at zero when the hooks change. The number of series
// grows with attachments and hooks, but not with the interfaces of an attachment.
package metrics
