package extensions

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/reconcile"
)

// A plugin runs once for each pod, so nothing restores what it has written into a map that is lost later. This file
// finds the pods that are older than the maps, and keeps a list of them for the next agent, which finds the maps
// pinned as usual.

// emptiedFile returns the path of that list, which has one place name on each line.
func (x *Host) emptiedFile() string {
	return filepath.Join(conflist.RemoteDir(x.config.DataDir, x.config.Network), "pods-older-than-maps")
}

// unrestorablePods returns the running pods whose records have no annotations from which PodAdded could refill a map.
func (x *Host) unrestorablePods() ([]server.Attachment, error) {
	notices := server.Notices{Dir: conflist.RecordsDir(x.config.DataDir, x.config.Network)}
	pods, err := notices.Attachments()
	return slices.DeleteFunc(pods, func(pod server.Attachment) bool {
		return pod.LinkIndex == 0 || pod.Annotations != nil // A reboot leaves records without links.
	}), err
}

// noteEmptyMaps stores the list. Call it before the new maps are pinned, so that a crash cannot hide the loss.
func (x *Host) noteEmptyMaps() {
	if len(x.earlierPods) == 0 || len(x.own.mapNames()) == 0 {
		return
	}

	var list []byte
	for _, pod := range x.earlierPods {
		list = fmt.Appendln(list, placeOf(pod))
	}
	if err := disk.Replace(x.emptiedFile(), ".pods-*.tmp", list, 0o600); err != nil { // The hooks matter more.
		x.config.Log.Warn("the eBPF maps start empty beside running pods, and the agent cannot record that", "error", err)
	}
}

// emptiedMaps reports the listed pods that still run, and removes the list when the last one is gone.
func (x *Host) emptiedMaps() reconcile.Findings {
	list, err := os.ReadFile(x.emptiedFile())
	if err != nil {
		return nil
	}

	listed := strings.Fields(string(list))
	pods, err := x.unrestorablePods()
	pods = slices.DeleteFunc(pods, func(pod server.Attachment) bool { return !slices.Contains(listed, placeOf(pod)) })
	if len(pods) == 0 && err == nil {
		_ = disk.Remove(x.emptiedFile()) // The next check repeats it.
	}
	if len(pods) == 0 || !x.pluginMayFillMaps() {
		return nil
	}

	example := "the pod at " + pods[0].Link
	if pods[0].PodName != "" {
		example = pods[0].PodNamespace + "/" + pods[0].PodName
	}
	return reconcile.Findings{{
		Code: codes.BPFMapsEmptied, Subject: x.opts.BPFDir, Fix: "recreate the pods that " + x.emptiedFile() + " lists",
		Message: fmt.Sprintf("the eBPF maps have started empty beside running pods (%d, such as %s), "+
			"so any limits or other entries that a plugin had stored for them are lost", len(pods), example),
	}}
}

// pluginMayFillMaps reports whether the program chains a plugin of its own, or the conflist names a map's pin. A
// program that names annotations may have done either in the release that attached a pod without them.
func (x *Host) pluginMayFillMaps() bool {
	c := x.config
	own := func(p agent.ChainedPlugin) bool { return p.Handler != nil || c.Plugins[p.Type] != nil }
	namesPin := bytes.Contains(x.node.Conflist(), []byte("/"+mapsDir+"/"))
	return slices.ContainsFunc(c.Conflist.Chain, own) || namesPin || len(c.PodAnnotations) > 0
}
