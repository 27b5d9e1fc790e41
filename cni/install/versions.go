package install

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/ordered"
	"github.com/cnikit/cnikit/reconcile"
)

const (
	versionTimeout = 5 * time.Second // for a plugin to answer VERSION

	// The pause after a failure doubles while the file does not change. It starts short, because a busy host also causes
	// timeouts.
	minVersionPause = 15 * time.Second
	maxVersionPause = 10 * time.Minute
)

// assumedVersions returns the assumed versions of a plugin that does not answer VERSION: all before 1.1.0, whose
// commands STATUS and GC older plugins refuse.
func assumedVersions() []string {
	return slices.DeleteFunc(cni.SupportedVersions(), func(v string) bool { return v == "1.1.0" })
}

// Versions determines which versions of the CNI specification the plugins of a conflist support, by executing them with
// the command VERSION. An answer is cached while the file does not change. It is safe for concurrent use.
type Versions struct {
	// Builtin has plugins that are asked in this process instead of their files. Set it before the first use.
	Builtin cni.Builtin

	dir func(plugin string) string
	now func() time.Time // time.Now, except in tests

	mu    sync.Mutex
	known map[string]versionAnswer // by path
}

// versionAnswer caches an executable's answer to VERSION until the file changes. A failure expires after its pause.
type versionAnswer struct {
	file     disk.Identity
	asked    time.Time
	versions []string
	err      error
	pause    time.Duration
}

// NewVersions returns a Versions that searches the executable of a plugin in the directory that dir returns;
// "" means that the directory is unknown.
func NewVersions(dir func(plugin string) string) *Versions {
	return &Versions{dir: dir, now: time.Now, known: map[string]versionAnswer{}}
}

// Agree returns the conflist with only the versions that all its plugins support, including "ipam" and "delegate".
// A runtime uses the highest version, and some runtimes drop the whole file when one plugin refuses it. If no version
// remains, Agree uses the highest version that all plugins support. A plugin that is missing or does not answer counts
// as supporting 1.0.0 and older; the errors name these plugins, and the plugins that do not support a version.
func (v *Versions) Agree(ctx context.Context, conflist []byte) ([]byte, []error) {
	list, err := chain.Parse(conflist)
	if err != nil {
		return conflist, []error{err}
	}
	o, err := readObject(list)
	if err != nil {
		return conflist, []error{err}
	}

	version := o.Text("cniVersion")
	var wanted []string
	_ = json.Unmarshal(o.Get("cniVersions"), &wanted) // chain has checked it
	if !slices.Contains(wanted, version) {
		wanted = append(wanted, version)
	}

	common := cni.SupportedVersions()
	var errs []error
	for _, plugin := range list.PluginTypes() {
		versions, err := v.pluginVersions(ctx, plugin)
		lacks := func(version string) bool { return !slices.Contains(versions, version) }
		common = slices.DeleteFunc(common, lacks)
		if i := slices.IndexFunc(wanted, lacks); err == nil && i >= 0 {
			err = fmt.Errorf("plugin %q does not support CNI %s, only %v", plugin, wanted[i], versions)
		}
		if err != nil {
			errs = append(errs, err)
		}
	}

	left := slices.DeleteFunc(slices.Clone(common), func(version string) bool { return !slices.Contains(wanted, version) })
	switch {
	case len(common) == 0 || len(left) == len(wanted):
		return conflist, errs
	case len(left) == 0:
		left = common[len(common)-1:]
	}
	if !slices.Contains(left, version) {
		version = left[len(left)-1]
	}

	o = o.With("cniVersion", ordered.Quote(version))
	if o.Get("cniVersions") != nil {
		all, _ := ordered.Marshal(left) // strings always encode
		o = o.With("cniVersions", all)
	}
	return indent(o), errs
}

// pluginVersions returns the versions of a plugin; with an error, the versions that it is assumed to support.
func (v *Versions) pluginVersions(ctx context.Context, plugin string) ([]string, error) {
	if v.Builtin[plugin] != nil {
		versions, err := askVersions(ctx, v.Builtin, "", plugin)
		if err != nil {
			return assumedVersions(), fmt.Errorf("plugin %q does not answer VERSION: %w", plugin, err)
		}
		return versions, nil
	}

	dir := v.dir(plugin)
	if dir == "" {
		return assumedVersions(),
			fmt.Errorf("plugin %q cannot be asked for its versions: its directory is not known here", plugin)
	}

	path := filepath.Join(dir, plugin)
	info, err := os.Stat(path)
	if err != nil {
		return assumedVersions(), fmt.Errorf("plugin %q cannot be asked for its versions: %w", plugin, err)
	}
	file, identified := disk.Identify(info)

	v.mu.Lock()
	defer v.mu.Unlock()

	known, ok := v.known[path]
	sameFile := ok && identified && known.file == file
	if sameFile && (known.err == nil || v.now().Sub(known.asked) < known.pause) {
		return known.versions, known.err
	}

	pause := minVersionPause
	if sameFile {
		pause = min(2*known.pause, maxVersionPause)
	}

	known = versionAnswer{file: file, asked: v.now(), pause: pause}
	known.versions, known.err = askVersions(ctx, nil, dir, plugin)
	if known.err != nil {
		known.versions = assumedVersions()
		known.err = fmt.Errorf("plugin %q does not answer VERSION: %w; %w", plugin, known.err, reconcile.Finding{
			Level: reconcile.Advisory, Code: codes.CNIVersionLowered, Subject: plugin,
			Message: "it is assumed to support at most CNI 1.0.0",
			Fix:     "ship it as a static executable, because the agent's container may lack its interpreter or libraries",
		})
	}

	if ctx.Err() == nil {
		v.known[path] = known
	}
	return known.versions, known.err
}

// askVersions runs VERSION on the built-in plugin of that name, or else on the executable in dir.
func askVersions(ctx context.Context, builtin cni.Builtin, dir, plugin string) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, versionTimeout)
	defer cancel()

	executor := cni.Executors{builtin, cni.Exec{Grace: 100 * time.Millisecond, Stderr: io.Discard}}
	out, err := executor.Execute(ctx, plugin, cni.Invocation{
		Command: cni.CommandVersion, Path: []string{dir}, Config: []byte(`{"cniVersion":"1.0.0"}`),
	})
	if err != nil {
		return nil, err
	}

	var answer struct {
		SupportedVersions []string `json:"supportedVersions"`
	}
	if err := json.Unmarshal(out, &answer); err != nil {
		return nil, err
	}
	if len(answer.SupportedVersions) == 0 {
		return nil, errors.New("the response lists no versions")
	}
	return answer.SupportedVersions, nil
}
