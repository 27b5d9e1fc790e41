package doctor

import (
	"fmt"
	"path/filepath"
	"slices"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// checkRuntime checks that the container runtime uses our directories, and finds a loopback plugin if it needs one.
func (d *Doctor) checkRuntime() {
	c := host.FindRuntime(d.HostRoot)
	if c.File == "" {
		d.Notef("runtime", codes.CheckSkipped,
			"the CNI directories are not checked, because %s has no containerd or CRI-O configuration; "+
				"run this on the host, or set -host-root", d.HostRoot)
		return
	}
	if c.Unreadable != nil {
		d.Notef("runtime", codes.CheckSkipped, "cannot determine the runtime's CNI directories: %v", c.Unreadable)
		return
	}

	const nameOnce = "set it only once, in the table that your runtime reads"
	doubts := slices.Concat(
		doubt("conflist", c.Conf, nameOnce),
		doubt("plugin", c.Bin, nameOnce+"; prefer bin_dirs or plugin_dirs, because containerd 2.4 ignores bin_dir"),
	)
	d.Note("runtime", doubts...)

	binDirs := c.Bin.All()
	good := ""
	if len(doubts) == 0 {
		good = fmt.Sprintf("uses %s and %s (%s)", text.Cell(c.Conf.All()), text.Cell(binDirs), c.File)
	}
	d.Check("runtime", good, slices.Concat(
		d.unusedDir("-conf-dir", d.Files.Dir, c.Conf),
		d.unusedDir("-bin-dir", d.Files.BinDir, c.Bin),
	)...)

	switch {
	case d.Files.Secondary, !c.RunsLoopback || host.HasPlugin(d.HostRoot, binDirs, conflist.LoopbackType):
	case d.Files.Installed(d.HostRoot, binDirs):
		d.Fail("runtime", d.Files.LacksLoopback(binDirs))
	default: // before the installation
		d.Note("runtime", d.Files.LacksLoopback(binDirs))
	}
}

// doubt returns a finding if the directory for a purpose depends on the runtime's version.
func doubt(purpose string, dirs host.Dirs, fix string) reconcile.Findings {
	if !dirs.InDoubt() {
		return nil
	}
	return reconcile.Findings{{
		Code: codes.CheckSkipped, Fix: fix,
		Message: fmt.Sprintf("cannot determine the runtime's %s directory: it may be %v, "+
			"and no pod starts if the agent uses the wrong one", purpose, dirs),
	}}
}

// unusedDir returns a finding if no version of the runtime uses the directory of a flag.
func (d *Doctor) unusedDir(flag, ours string, theirs host.Dirs) reconcile.Findings {
	isOurs := func(dir string) bool { return host.SameFile(filepath.Join(d.HostRoot, dir), ours) }
	if ours == "" || slices.ContainsFunc(theirs.All(), isOurs) {
		return nil
	}

	fix := "use the runtime's directory in the flag, or as the volume's hostPath"
	if slices.Contains(theirs.All(), "/usr/lib/cni") {
		fix += " (with cnikit's chart, set distribution: debian)"
	}
	return reconcile.Findings{{
		Code: codes.RuntimeDirectory, Subject: flag, Fix: fix,
		Message: fmt.Sprintf("%s=%s: the runtime uses %v", flag, ours, theirs),
	}}
}
