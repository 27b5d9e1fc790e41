package conflist

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"maps"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/cni/loopback"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/ordered"
	"github.com/cnikit/cnikit/ipam/plugin"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// The phases of the targets. They follow the data path and package repair.
const (
	executablesPhase = 9
	conflistPhase    = 10
)

// self is the running program, even after an upgrade has replaced its file.
const self = "/proc/self/exe"

// source returns the file from which the agent installs a plugin.
func (s Settings) source(name string) string {
	switch i := s.chainIndex(name); {
	case i >= 0 && s.Chain[i].Handler != nil: // PROGRAM-plugins may lack it
		return self
	case s.Builtin[name] != nil:
		return s.builtinSource()
	}
	return filepath.Join(s.From, name)
}

// linked returns the plugins that are linked into this program.
func (s Settings) linked() cni.Builtin { return Linked(s.Builtin, s.Chain) }

// builtinSource returns the file that serves the program's own plugins. One without the agent starts faster.
func (s Settings) builtinSource() string {
	if small := filepath.Join(s.From, s.Program+"-plugins"); host.IsExecutable(small) {
		return small
	}
	return self
}

// provides reports whether a plugin comes with the agent's executables.
func (s Settings) provides(name string) bool {
	return slices.Contains(s.bundled, name) || slices.Contains(s.embeddedIPAM, name)
}

// builtInIPAM returns the IPAM plugins that have no executable because they are built into a plugin that the agent
// installs. A plugin must forward STATUS to its IPAM plugin, so if STATUS succeeds, the IPAM plugin is built in.
func (s Settings) builtInIPAM(ctx context.Context) (found []string) {
	ctx, cancel := context.WithTimeout(ctx, host.AskTimeout)
	defer cancel()

	s.StatusFile, s.Device = "", "" // the answer must not depend on an agent
	sample, _ := s.sample()         // empty without a template
	configs := pluginsOf(sample.Text)
	for _, entry := range s.chainEntries {
		configs = append(configs, entry.config)
	}

	for _, config := range configs {
		const version = "1.1.0" // the first with STATUS
		text := objectOf(config).With("cniVersion", ordered.Quote(version)).With("name", ordered.Quote(s.Network)).Encode()
		keys := KeysOf(text)[0]
		ipam := keys.IPAM.Type
		if ipam == "" || host.IsExecutable(s.source(ipam)) || host.HasFile(s.BinDir, ipam) {
			continue
		}

		status := cni.Invocation{Command: cni.CommandStatus, Config: text, Path: []string{s.From}}
		executors := cni.Executors{s.linked(), cni.Exec{Stderr: io.Discard}}
		if _, err := executors.Execute(ctx, keys.Type, status); err == nil {
			found = append(found, ipam)
		}
	}
	return found
}

// findNotifying returns the program's own bridge and ptp, if they have the delegate cnikit-notices built in. It asks
// them, because their names prove nothing: without the delegate the key "notify" would fail every ADD, and a plugin
// that ignores the key would leave its pods unprotected.
func (s Settings) findNotifying(ctx context.Context) (found []string) {
	ctx, cancel := context.WithTimeout(ctx, host.AskTimeout)
	defer cancel()

	// The answer must not depend on the node. So the bridge doesn't exist, and the delegate, which does nothing without
	// a socket, also stands in for the IPAM plugin that ptp requires.
	const format = `{"cniVersion": "1.1.0", "name": "probe", "type": %q, "notify": %q,
		"bridge": "cnikit-absent", "ipam": {"type": %q}}`
	isReady := func(plugin, notify string) bool {
		status := cni.Invocation{Command: cni.CommandStatus, Config: fmt.Appendf(nil, format, plugin, notify, NoticesType)}
		_, err := s.Builtin.Execute(ctx, plugin, status)
		return err == nil
	}

	for _, kind := range []string{"bridge", "ptp"} {
		plugin := s.typeOf("cnikit-" + kind)
		// A plugin that ignores the key is ready with any delegate. The order makes a timeout count as a no.
		if s.HasOwn(kind) && !isReady(plugin, "cnikit-absent") && isReady(plugin, NoticesType) {
			found = append(found, plugin)
		}
	}
	return found
}

// CheckExecutables returns an error if the directory lacks the plugins, such as the directory of an
// agent that was built alone.
func (s Settings) CheckExecutables() error {
	if s.BinDir == "" {
		return nil
	}

	var lacks []string
	for _, name := range s.bundled {
		if _, err := os.Stat(s.source(name)); errors.Is(err, fs.ErrNotExist) {
			lacks = append(lacks, name)
		}
	}
	if len(lacks) == 0 {
		return nil
	}
	return s.missingSourcesError(lacks)
}

// missingSourcesError reports plugins that -executables lacks. A template fault comes first, as it may be the cause.
func (s Settings) missingSourcesError(names []string) error {
	fix := "set it to the directory that contains the plugins"
	if other := s.otherProgram(); other != "" {
		fix += fmt.Sprintf("; Config.Plugins has them for a program %q, but Config.Program is %q", other, s.Program)
	}

	err := cli.Invalid("-executables", s.From, "lacks "+strings.Join(names, " and "), fix)
	if s.unusable != nil {
		return fmt.Errorf("%w; without the template, %w", s.unusable, err)
	}
	return err
}

// otherProgram returns the prefix of a built-in main plugin that the agent would use if the program had that name.
func (s Settings) otherProgram() string {
	for _, name := range slices.Sorted(maps.Keys(s.Builtin)) {
		if prefix, ok := strings.CutSuffix(name, "-"+s.Plugin); ok && s.Builtin[s.defaultType()] == nil {
			return prefix
		}
	}
	return ""
}

// Explain extends an error about another program's executable with the command that replaces it.
func (s Settings) Explain(err error) error {
	if !errors.Is(err, install.ErrForeign) {
		return err
	}
	if s.Plugin != "bridge" && !s.Secondary {
		return fmt.Errorf("%w (to replace it, run %s install -replace -plugin=%s -keep-plugin=false)",
			err, s.Program, s.Plugin)
	}
	return fmt.Errorf("%w (to replace it, run %s install -replace)", err, s.Program)
}

// newExecutables returns the target for the plugins in the directory from which runtimes execute them.
func (s Settings) newExecutables() (*install.Executables, error) {
	sources := map[string]string{}
	for name := range s.linked() {
		sources[name] = s.source(name)
	}

	e, err := install.NewExecutables("executables", s.BinDir, install.ExecutablesOptions{
		From: s.From, Names: s.bundled, Yielding: s.replaceable, Replace: s.Replace, Owner: s.Program,
		Sources: sources, Plugins: true, Phase: executablesPhase,
	})
	var field *cni.FieldError
	if errors.As(err, &field) {
		if flag, ok := map[string]string{"dir": "-bin-dir", "from": "-executables"}[field.Key]; ok {
			return nil, cli.Invalid(flag, field.Value, field.Reason, field.Fix)
		}
	}
	return e, err
}

// Install puts the plugins on the host, and with Pod CIDRs a conflist. It writes the conflist last, because the
// runtime executes the plugins as soon as the conflist exists.
func (s Settings) Install(ctx context.Context, podCIDRs []netip.Prefix, mtu int, log *slog.Logger) error {
	if len(podCIDRs) > 0 && !s.Replace {
		if err := s.Foreign(); err != nil {
			return fmt.Errorf("nothing is installed: %w; remove it, use another name (-conflist), or overwrite it (-replace)",
				err)
		}
	}

	if err := s.installPlugins(ctx); err != nil {
		return err
	}
	log.Info("plugins are in place", "directory", s.BinDir, "names", s.bundled)
	if s.Secondary {
		return nil
	}

	if s.unusable != nil && s.Template != nil && !errors.Is(s.unusable, fs.ErrNotExist) {
		log.Warn("the plugins of the template may be missing", "reason", s.unusable)
	}
	if missing := s.missingPlugins(nil); missing != nil { // another installer may still be at work
		log.Warn("a chained plugin is missing", "reason", missing[0])
	}
	if err := s.installLoopback(ctx); err != nil { // other runtimes work without it
		log.Warn("the plugin loopback is not installed", "reason", err)
	}

	if len(podCIDRs) == 0 {
		return nil
	}
	content, err := s.Render(podCIDRs, mtu)
	if err != nil {
		return err
	}
	content, err = s.finish(ctx, s.newVersions(), content)
	if err != nil {
		log.Warn("the conflist lists only the CNI versions that all plugins support", "reason", err)
	}

	if err := os.MkdirAll(s.Dir, 0o755); err != nil {
		return err
	}
	if err := install.WriteFile(s.Path(), s.withAppended(content)); err != nil {
		return err
	}
	log.Info("conflist is in place", "path", s.Path())
	return nil
}

func (s Settings) installPlugins(ctx context.Context) error {
	if len(s.bundled) == 0 {
		return s.missingSourcesError(s.types)
	}
	if err := s.CheckExecutables(); err != nil {
		return err
	}

	executables, err := s.newExecutables()
	if err != nil {
		return err
	}
	return s.Explain(executables.Install(ctx))
}

// RemoveExecutables removes the recorded plugins.
func (s Settings) RemoveExecutables(ctx context.Context) error {
	s.From, s.bundled = "/", []string{BridgeType} // nothing is copied, so any source is valid
	executables, err := s.newExecutables()
	if err != nil {
		return err
	}
	return executables.Cleanup(ctx)
}

// PluginFindings names the plugins of other programs, and the executables that the runtime will not find.
func (s Settings) PluginFindings() reconcile.Findings {
	present, _ := Read(s.Path()) // absent, or about to be replaced
	own := s.withoutAppended(present.Text)
	foreign, invalid := s.foreignPlugins(own)
	return slices.Concat(s.missingPlugins(own), s.foreignFindings(foreign), invalid)
}

// missingPlugins returns a warning if our part of the conflist lacks executables. Chain counts even before the
// conflist has it, so that check and install find a mistyped name.
func (s Settings) missingPlugins(own []byte) reconcile.Findings {
	types := s.chainExecutables()
	if list, err := chain.Parse(own); err == nil {
		inList := list.PluginTypes()
		types = append(inList, slices.DeleteFunc(types, func(t string) bool { return slices.Contains(inList, t) })...)
	}

	missing := append(s.missingTypes(types), s.omittedFromChain()...)
	if len(missing) == 0 {
		return nil
	}

	fixes := []string{"install the missing plugins in that directory"}
	for i, p := range s.Chain {
		if slices.Contains(missing, p.Type) && s.linked()[p.Type] == nil {
			fixes = append(fixes, "correct "+ChainField(i, "Type"))
		}
	}
	return reconcile.Findings{s.pluginMissing(s.Path(), missing, strings.Join(fixes, ", or "))}
}

// omittedFromChain returns the chained plugins that another installer has omitted, if the agent sees the runtime's
// plugins without installing them.
func (s Settings) omittedFromChain() (omitted []string) {
	if s.BinDir != "" || len(s.chainEntries) == 0 {
		return nil
	}

	dirs := s.pluginDirs()
	for _, entry := range s.chainEntries {
		if host.HasPlugin("/", dirs, s.First().Type) && !host.HasPlugin("/", dirs, entry.Type) {
			omitted = append(omitted, entry.Type)
		}
	}
	return omitted
}

// missingTypes returns the plugins that are neither in BinDir nor provided by the agent.
func (s Settings) missingTypes(types []string) []string {
	return slices.DeleteFunc(slices.Clone(types), func(name string) bool {
		return s.BinDir == "" || s.provides(name) || host.HasPlugin("/", []string{s.BinDir}, name)
	})
}

func (s Settings) pluginMissing(file string, missing []string, fix string) reconcile.Finding {
	dirs := strings.Join(s.pluginDirs(), ",")
	return reconcile.Finding{
		Code: codes.PluginMissing, Subject: file, Fix: fix,
		Message: fmt.Sprintf("no pod can start: %s lacks %s, which %s uses", dirs, strings.Join(missing, ", "), file),
	}
}

// pluginDirs returns the directories from which the runtime executes plugins, as far as the agent can see.
func (s Settings) pluginDirs() []string {
	if s.BinDir != "" {
		return []string{s.BinDir}
	}
	return host.FindRuntime("/").Bin.All()
}

// OtherPlugin returns "ptp" for "bridge", and the reverse.
func OtherPlugin(plugin string) string {
	if plugin == "bridge" {
		return "ptp"
	}
	return "bridge"
}

// Lacks reports whether a conflist can name the other of "bridge" and "ptp", but not this one. It needs no Load.
func (s Settings) Lacks(plugin string) bool {
	this, other := s.typeOf("cnikit-"+plugin), s.typeOf("cnikit-"+OtherPlugin(plugin))
	if self, err := os.Executable(); s.From == "" && err == nil {
		s.From = filepath.Dir(self)
	}

	shipsOnlyOther := !host.IsExecutable(s.source(this)) && host.IsExecutable(s.source(other))
	if s.BinDir != "" {
		return shipsOnlyOther
	}

	switch dirs := s.pluginDirs(); {
	case host.HasPlugin("/", dirs, this):
		return false
	case s.HasOwn(plugin) && !s.HasOwn(OtherPlugin(plugin)): // the other one would be another network's
		return false
	case host.HasPlugin("/", dirs, other):
		return true
	}
	return shipsOnlyOther // the agent doesn't see the runtime's plugins
}

// HasOwn reports whether the program has a "bridge" or "ptp" plugin under its own name. It needs no Load.
func (s Settings) HasOwn(plugin string) bool { return s.typeOf("cnikit-"+plugin) != "cnikit-"+plugin }

// Installed reports whether one of the directories below root has the first plugin of the conflist, or ours.
func (s Settings) Installed(root string, dirs []string) bool {
	return host.HasPlugin(root, dirs, s.First().Type) || host.HasPlugin(root, dirs, BridgeType)
}

// newVersions returns a reader of plugin versions. It executes the agent's own plugins in their source directory,
// because they are installed at the same time as the conflist.
func (s Settings) newVersions() *install.Versions {
	ours := func(plugin string) bool {
		inPlace := slices.Contains(s.replaceable, plugin) && host.HasFile(s.BinDir, plugin)
		return slices.Contains(s.bundled, plugin) && !inPlace
	}
	versions := install.NewVersions(func(plugin string) string {
		if ours(plugin) {
			return s.From
		}
		return s.BinDir
	})

	versions.Builtin = cni.Builtin{}
	for name, handler := range s.linked() {
		if ours(name) {
			versions.Builtin[name] = handler
		}
	}
	for _, name := range s.embeddedIPAM {
		versions.Builtin[name] = plugin.Plugin().Handler() // it has answered STATUS, so it is as new as ours
	}
	return versions
}

// commonVersions keeps the versions in a conflist that all its plugins support: a runtime uses the highest one, and a
// plugin without it fails every pod. Without -bin-dir it cannot execute plugins: ours support 1.1.0 in all releases,
// and other plugins count as older.
func (s Settings) commonVersions(ctx context.Context, versions *install.Versions, conflist []byte) ([]byte, error) {
	foreign := func(name string) bool { return !IsStandard(name) }
	if list, err := chain.Parse(conflist); err == nil && s.BinDir == "" &&
		!slices.ContainsFunc(list.PluginTypes(), foreign) {
		return conflist, nil
	}

	conflist, errs := versions.Agree(ctx, conflist)
	return conflist, errors.Join(errs...)
}

// versionFindings explains an error of commonVersions. An older plugin is only a note, but one that the agent cannot
// run may hold the network back for no reason.
func versionFindings(err error) (found reconcile.Findings) {
	for _, cause := range text.Flatten(err) {
		f := text.Findings(codes.CNIVersionLowered, "", cause)[0]
		f.Message = "a plugin limits the network's CNI versions, and STATUS and GC need 1.1.0: " + f.Message

		switch {
		case errors.Is(cause, cni.ErrPluginNotFound): // missing plugins have a warning of their own
		case f.Level == reconcile.Advisory:
			found = append(found, f)
		case !errors.Is(cause, fs.ErrNotExist):
			f.Level = reconcile.Note
			found = append(found, f)
		}
	}
	return found
}

// containerd runs a plugin of the type loopback for each pod. The name belongs to the reference plugins, so ours is
// only a fallback. It has its own installation record, because another program may replace it, and it may stay after
// an uninstall.

// newLoopback returns the target that installs a file as loopback.
func (s Settings) newLoopback(source string) (*install.Executables, error) {
	return install.NewExecutables(LoopbackType, s.BinDir, install.ExecutablesOptions{
		From: s.From, Names: []string{LoopbackType}, Sources: map[string]string{LoopbackType: source},
		Fallback: true, Owner: s.Program + "-loopback", Phase: executablesPhase,
	})
}

// loopbackSource returns an executable that acts as the loopback plugin when it runs under that name, or "".
func (s Settings) loopbackSource(ctx context.Context) string {
	if s.BinDir == "" {
		return ""
	}
	if len(s.Builtin) > 0 && askAsLoopback(ctx, s.builtinSource(), "supportedVersions", "CNI_COMMAND=VERSION") {
		return s.builtinSource()
	}

	for _, name := range []string{"cnikit-loopback", BridgeType, PTPType, LoopbackType} {
		path := filepath.Join(s.From, name)
		// An agent with plugins refuses VERSION under a wrong name, but a single plugin answers under any.
		if askAsLoopback(ctx, path, "supportedVersions", "CNI_COMMAND=VERSION") &&
			askAsLoopback(ctx, path, loopback.Plugin().About) {
			return path
		}
	}
	return ""
}

// askAsLoopback reports whether a file prints want when it is executed as loopback. Plugins ignore the -help argument,
// which keeps a file that is also an agent from starting.
func askAsLoopback(ctx context.Context, path, want string, env ...string) bool {
	ctx, cancel := context.WithTimeout(ctx, host.AskTimeout)
	defer cancel()

	cmd := exec.CommandContext(ctx, path, "-help")
	cmd.Args[0] = LoopbackType
	cmd.Env = append([]string{}, env...) // not nil, which would inherit our environment
	cmd.Stdin = strings.NewReader(`{"cniVersion":"1.0.0"}`)
	output, _ := cmd.CombinedOutput() // only the output counts
	return bytes.Contains(output, []byte(want))
}

// installLoopback returns an error only if the directory still lacks the plugin.
func (s Settings) installLoopback(ctx context.Context) error {
	var err error
	if source := s.loopbackSource(ctx); source != "" {
		var target *install.Executables
		if target, err = s.newLoopback(source); err == nil {
			err = target.Install(ctx)
		}
	}

	if missing := s.MissingLoopback(); missing != nil {
		return errors.Join(missing[0], err)
	}
	return nil
}

// loopbackFindings reports a missing loopback plugin, unless the engine's next round will install it.
func (k *Keeper) loopbackFindings(engine reconcile.Status) reconcile.Findings {
	missing := k.MissingLoopback()
	if k.loopback == nil || missing == nil {
		return missing
	}

	for _, t := range engine.Targets {
		switch {
		case t.Name != k.loopback.Name():
		case len(t.Failing) > 0:
			missing[0].Fix += ": " + t.Failing[0].Err.Error()
			return missing
		case t.Converged && host.HasFile(k.BinDir, LoopbackType):
			return missing
		}
	}
	return nil
}

// MissingLoopback returns a warning if the runtime finds our plugins, and may need a loopback that it does not find.
func (s Settings) MissingLoopback() reconcile.Findings {
	runtime := host.FindRuntime("/")
	dirs := s.pluginDirs()
	unneeded := runtime.File != "" && !runtime.RunsLoopback
	if unneeded || !s.Installed("/", dirs) {
		return nil
	}

	if all := runtime.Bin.All(); slices.Contains(all, s.BinDir) {
		dirs = all
	}
	if host.HasPlugin("/", dirs, LoopbackType) {
		return nil
	}
	return reconcile.Findings{s.LacksLoopback(dirs)}
}

// LacksLoopback returns the finding for directories without the plugin.
func (s Settings) LacksLoopback(dirs []string) reconcile.Finding {
	return reconcile.Finding{
		Code: codes.LoopbackMissing, Subject: LoopbackType,
		Message: text.Cell(dirs) + " has no executable loopback plugin, without which containerd cannot start pods",
		Fix:     "run " + s.Program + " install, or install the reference plugins",
	}
}

// RemoveLoopback leaves the plugin while the runtime has another network, whose installer may have omitted its own
// loopback because of ours.
func (s Settings) RemoveLoopback(ctx context.Context) error {
	if s.BinDir == "" {
		return nil
	}

	s.From = "/" // nothing is copied, so any directory is valid
	target, err := s.newLoopback(LoopbackType)
	if err != nil {
		return err
	}

	other, err := s.HasOtherNetwork()
	if err != nil {
		return err
	}
	if other {
		return target.Disown(ctx)
	}
	return target.Cleanup(ctx)
}
