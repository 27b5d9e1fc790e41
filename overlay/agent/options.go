package agent

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/flannel"
	"github.com/cnikit/cnikit/overlay/agent/internal/gc"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/pods"
	"github.com/cnikit/cnikit/overlay/agent/internal/probe"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/overlay/agent/internal/underlay"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/reconcile"
)

// options are the values of the flags of one command.
type options struct {
	Config
	stdout, stderr io.Writer
	flags          *cli.Flags // of the command
	hasRunFlags    bool       // the command takes run's flags, which include those of all features
	build          string     // the output of the version command

	served cni.Builtin // what the executable serves as a plugin, which it decides before the features run

	files    conflist.Settings
	underlay underlay.Settings
	gc       gc.Settings
	flannel  flannel.Step
	cache    overlay.CacheOptions
	engine   reconcile.Options

	topology                 string
	masquerade, sourceFilter bool
	acceptForward            bool
	keepPlugin               bool
	pluginByDefault          bool // the program has left Conflist.Plugin empty
	choice                   pods.Choice
	tracking                 string

	httpAddress, socket string
	logFormat           string
	logLevel            slog.Level

	probeEvery, lockTimeout time.Duration
	probePeers              int
}

// trackingNames returns the values of -track-tunnel, indexed by filter.Tracking.
func trackingNames() []string {
	return []string{filter.TrackWhenNeeded: "auto", filter.TrackAlways: "always", filter.TrackNever: "never"}
}

func newOptions(c Config, stdout, stderr io.Writer) *options {
	pluginByDefault := c.Conflist.Plugin == ""
	c = c.withDefaults()
	info, _ := debug.ReadBuildInfo()
	o := &options{
		Config: c, stdout: text.Terminal{To: stdout}, stderr: text.Terminal{To: stderr},
		served:   c.servedPlugins(),
		build:    cli.Version(c.Program, c.Version, info),
		topology: "/etc/" + c.Network + "/topology.json", logFormat: "text", probePeers: 5,
		masquerade: !c.Filter.SkipMasquerade, sourceFilter: !c.Filter.SkipSources, tracking: "auto",
		acceptForward: !c.Filter.SkipAcceptForward, pluginByDefault: pluginByDefault,
	}

	if c.Filter.Tracking == filter.TrackAlways || c.Filter.Tracking == filter.TrackNever {
		o.tracking = trackingNames()[c.Filter.Tracking]
	}
	o.files.RunDir = filepath.Dir(c.StatusFile) // also serves an agent without a status file

	o.httpAddress = defaultHTTP
	if c.Secondary {
		o.httpAddress = secondaryHTTP
		o.files.Secondary = true
		o.underlay.SkipPodCIDRs = true
	}
	return o
}

func (o *options) given(name string) bool { return cli.Given(o.flags.FlagSet, name) }

// applyCommonFlags fills in the values that all commands share, once the flags are parsed.
func (o *options) applyCommonFlags(f *cli.Flags) {
	o.flags = f
	if o.Log == nil {
		o.Log = cli.NewLog(o.stderr, o.logFormat, o.logLevel)
	}
	if !o.given("socket") && o.StatusFile != "" {
		o.socket = o.StatusFile + ".sock"
	}
}

// configure completes the values of a command that needs the backend, lets the features change them, and returns the
// first error of the checks.
func (o *options) configure(ctx context.Context, f *cli.Flags, checks ...func() error) error {
	o.applyCommonFlags(f)

	tracking := slices.Index(trackingNames(), o.tracking)
	if tracking < 0 {
		return cli.Invalid("-track-tunnel", o.tracking, "is not known", "use auto, always or never")
	}
	o.Filter.Tracking = filter.Tracking(tracking)
	o.Filter.SkipMasquerade = !o.masquerade
	o.Filter.SkipSources = !o.sourceFilter
	o.Filter.SkipAcceptForward = !o.acceptForward

	flagDataDir := o.DataDir
	ignored, err := o.configureFeatures()
	if err != nil {
		return err
	}
	if o.Backend == nil && !o.Secondary {
		return cmp.Or(ignored,
			errors.New("the agent has no backend; set Config.Backend, either directly or in a feature's Configure"))
	}

	if !o.given("cache-file") {
		o.cache.Path = o.defaultCache(flagDataDir)
	}

	desc := o.backend().Describe()
	if o.Backend != nil && desc.Device == "" && o.Backend.Overhead() == 0 && !o.given("direct") {
		o.underlay.Direct = "always" // the backend has no tunnel
	}
	if o.flannel != "" && desc.TunnelAddresses && desc.Device != "" && !o.given("translate-sources") {
		o.Filter.TranslateSources = true // as flannel does
	}

	o.files.Device = desc.Device
	o.files.Masqueraded = !o.Filter.SkipMasquerade
	if err := o.loadFiles(ctx); err != nil {
		return err
	}

	o.gc.Network = o.Network
	o.gc.ConfDir = o.Conflist.Dir
	o.gc.BinDir = o.Executables.Dir
	o.gc.DataDir = o.DataDir
	o.gc.Sandboxes = o.Sandboxes
	if o.Secondary {
		o.gc.Owns = func(plugin string) bool { return o.Plugins[plugin] != nil }
		o.gc.DataDir = conflist.RemoteDir(o.DataDir, o.Network) // The pod network's uninstaller removes the usual one.
	}

	return firstError(checks...)
}

// defaultCache returns the path of the stored topology. A node may have stored it in flagDataDir although a feature
// has changed DataDir, and that file stays in use.
func (o *options) defaultCache(flagDataDir string) string {
	name := ".cnikit-topology-" + o.Network // not a valid network name, so it cannot collide with a lease directory
	if !host.HasFile(o.DataDir, name) && host.HasFile(flagDataDir, name) {
		return filepath.Join(flagDataDir, name)
	}
	return filepath.Join(o.DataDir, name)
}

// configureFeatures lets the features change the configuration. A feature cannot stop a command that lacks its flags,
// because nobody could correct them; the first such error is returned as ignored.
func (o *options) configureFeatures() (ignored, err error) {
	o.choosePlugin()
	if err := o.validateRole(); err != nil {
		return nil, err
	}

	uninstalling := o.flags.Name() == "uninstall"
	for _, feature := range o.Features {
		if feature.Configure == nil {
			continue
		}

		hasItsFlags := o.hasRunFlags || (uninstalling && feature.UninstallFlags != nil)
		err := feature.Configure(&o.Config)
		if unfit := o.validateRole(); unfit != nil {
			return nil, fmt.Errorf("feature %s: %w", cmp.Or(feature.Name, "without a name"), unfit)
		}
		if err != nil && hasItsFlags {
			return nil, err
		}
		ignored = cmp.Or(ignored, err)
	}

	o.choosePlugin() // the features may have changed what it depends on
	return ignored, nil
}

// choosePlugin sets the node's plugin. It can be called again after other options have changed.
func (o *options) choosePlugin() {
	if o.Secondary {
		return
	}
	if o.Conflist.Plugin == o.choice.Plugin { // the result of an earlier call
		o.Conflist.Plugin = o.choice.Requested
	}

	files, _ := o.fileSettings() // loadFiles reports the error
	o.choice = pods.Choose(pods.Request{
		Files: files, Backend: o.Backend, Filter: o.Filter,
		Keep: o.keepPlugin, Migrating: o.flannel != "", ForAgent: o.hasRunFlags,
		Standalone: o.Source == nil && o.pluginByDefault && !o.given("plugin"),
	})
	o.Conflist.Plugin = o.choice.Plugin
}

// flagsAsGiven returns the command's flags, with the value of -plugin from before the choice.
func (o *options) flagsAsGiven() string {
	o.Conflist.Plugin = o.choice.Requested
	defer func() { o.Conflist.Plugin = o.choice.Plugin }()

	return o.flags.String()
}

// configureByDefaults is configure for a command that lacks the features' flags. The command's own flags win, because
// they may repeat what a feature's flag has set in the running agent. The error is a feature's, and is not fatal.
func (o *options) configureByDefaults(f *cli.Flags) error {
	o.setFeatureDefaults()
	o.applyCommonFlags(f)

	given := map[string]string{}
	f.Visit(func(one *flag.Flag) { given[one.Name] = one.Value.String() })
	ignored, err := o.configureFeatures()
	for name, value := range given {
		if f.Lookup(name).Value.String() != value {
			_ = f.Set(name, value) // it was parsed before
		}
	}

	o.choosePlugin() // -plugin may be "auto" again
	return cmp.Or(err, ignored)
}

// setFeatureDefaults gives the flags of the features their defaults, for a command that lacks them. Features may look
// up the other flags of run, so these are defined on a copy of the options.
func (o *options) setFeatureDefaults() {
	_, _ = runCommand(newOptions(o.Config, o.stdout, o.stderr)).NewFlags() // run reports a clash
}

// loadFiles completes the settings of conflist and executables.
func (o *options) loadFiles(ctx context.Context) (err error) {
	if o.files, err = o.fileSettings(); err != nil {
		return err
	}
	o.Executables.From = o.files.From
	o.files.RefusesBridge = o.choice.RefusesBridge(o.files)

	log := slog.New(slog.DiscardHandler) // the other commands print results, not a log
	if command := o.flags.Name(); command == "run" || command == "install" {
		log = o.Log
	}
	o.files.Load(ctx, log)
	return nil
}

// fileSettings returns the settings of conflist and executables for the present options, before they are loaded.
func (o *options) fileSettings() (conflist.Settings, error) {
	s := o.files
	s.Program = o.Program
	s.Network = o.Network
	s.DataDir = o.DataDir
	s.StatusFile = o.StatusFile
	s.Dir, s.Name = o.Conflist.Dir, o.Conflist.Name
	s.Plugin = o.Conflist.Plugin
	s.Bridge = o.Conflist.Bridge
	s.Template = o.Conflist.Template
	s.BinDir, s.From = o.Executables.Dir, o.Executables.From
	s.Builtin = o.Plugins
	s.Chain = o.Conflist.chain()
	s.PodAnnotations = o.PodAnnotations
	if o.StatusFile != "" {
		s.RunDir = filepath.Dir(o.StatusFile)
	}

	if s.From == "" && s.BinDir != "" {
		self, err := os.Executable()
		if err != nil {
			return s, fmt.Errorf("find the directory of this program: %w; use -executables", err)
		}
		s.From = filepath.Dir(self)
	}
	return s, nil
}

// filterConfig returns the configuration of the rules around the backend.
func (o *options) filterConfig() filter.Config {
	c := o.Filter
	c.Network = o.Network
	if o.Secondary { // The rules only guard the tunnel.
		c.SkipMasquerade, c.SkipAcceptForward = true, true
	}

	c.Inside = slices.Clone(c.Inside)
	if o.Conflist.Bridge != "" {
		c.Inside = append(c.Inside, o.Conflist.Bridge)
	}
	return c
}

// flannelConfig describes this agent for a migration from flannel.
func (o *options) flannelConfig() flannel.Config {
	desc := o.backend().Describe()
	return flannel.Config{
		Step: o.flannel, Files: o.files, DeviceKind: desc.DeviceKind, Port: desc.Packets.Port,
		VNI: desc.Packets.VNI, AcceptForward: !o.Filter.SkipAcceptForward,
		MTU: o.MTU, Offloads: desc.ChecksumOffload, KeepSource: o.Filter.KeepSource,
		Masquerade: flannel.Choice{On: !o.Filter.SkipMasquerade, Given: o.given("masquerade")},
	}
}

// closeBackend closes a backend that is an io.Closer. The network stays as it is.
func (o *options) closeBackend() {
	if backend, ok := o.Backend.(io.Closer); ok {
		_ = backend.Close() // it only closes a connection to the kernel
	}
}

// firstError runs checks until one fails.
func firstError(checks ...func() error) error {
	for _, check := range checks {
		if err := check(); err != nil {
			return err
		}
	}
	return nil
}

// Most values are validated by the package that receives them. The functions below catch those that it would silently
// replace with its default.

// validateRun checks the flags of run.
func (o *options) validateRun() error {
	return firstError(
		o.validateSource, o.validateTimes, o.underlay.Validate, o.validateStatus, o.validateExecutables,
		o.validateConflist, o.validateCache, o.validateMonitoring, o.gc.Validate,
	)
}

func (o *options) validateConflist() error {
	if o.Secondary {
		return nil
	}
	return firstError(
		o.files.ValidateName, func() error { return o.files.Validate(nil, o.MTU) }, o.files.ValidateBridge,
		o.validateHandlers,
	)
}

func (o *options) validateSource() error {
	if o.Node == "" {
		return cli.Invalid("-node", o.Node, "is empty",
			`set it to this node's name, or set the environment variable NODE_NAME; see "`+o.Program+` help run"`)
	}
	return cli.Absolute("-topology", o.topology)
}

func (o *options) validateTimes() error {
	switch {
	case o.engine.Resync == 0:
		return cli.Invalid("-resync", "0s", "must not be zero", "use one such as 1m, or a negative one for never")
	case o.engine.HoldFor <= 0:
		return cli.Invalid("-hold-deletes", o.engine.HoldFor.String(), "is not positive", "use one such as 10s")
	case o.lockTimeout < 0:
		return cli.Invalid("-lock-timeout", o.lockTimeout.String(), "is negative", "use one such as 10s")
	case o.cache.Grace < 0:
		return cli.Invalid("-tunnel-grace", o.cache.Grace.String(), "is negative", "use the duration of a rollout, or 0")
	case o.cache.MaxAge < 0:
		return cli.Invalid("-cache-max-age", o.cache.MaxAge.String(), "is negative", "use one such as 24h, or 0 for any age")
	}
	return nil
}

// validateStatus checks -status-file as the plugins check their readyFile key.
func (o *options) validateStatus() error {
	switch file := o.StatusFile; {
	case file == "":
		return nil
	case path.Clean(file) != file || !strings.HasPrefix(file, "/run/"):
		return cli.Invalid("-status-file", file,
			"must be a clean path to a file under /run, so that a reboot removes the file",
			"use one such as /run/"+o.Network+"/status.json")
	case !host.IsPlain(filepath.Base(file)):
		return cli.Invalid("-status-file", file, "is a hidden file", "use a file name that does not begin with a dot")
	}
	return nil
}

func (o *options) validateExecutables() error {
	switch e := o.Executables; {
	case e.Dir != "":
		return cmp.Or(cli.Absolute("-bin-dir", e.Dir), cli.Absolute("-executables", e.From))
	case o.given("executables"):
		return errors.New("-executables: needs -bin-dir; set that too, or omit -executables")
	}
	return nil
}

// validateHandlers refuses a chained plugin that the agent would install, and that would then fail every pod.
func (o *options) validateHandlers() error {
	for i, p := range o.Conflist.Chain {
		if p.Handler != nil && o.served[p.Type] == nil {
			return cli.Invalid(conflist.ChainField(i, "Type"), p.Type,
				"has a handler from a feature's Configure, which does not run when the program is executed as a plugin",
				"declare the plugin in the Config that you pass to the agent")
		}
	}
	return nil
}

// validateCache checks that the topology cache has an absolute path, and would not overwrite another flag's file.
func (o *options) validateCache() error {
	same := func(path string) bool { return filepath.Clean(path) == filepath.Clean(o.cache.Path) }
	others := []string{o.topology, o.StatusFile, o.files.TemplateFile, o.files.Path()}
	if kubeconfig := o.flags.Lookup("kubeconfig"); kubeconfig != nil {
		others = append(others, kubeconfig.Value.String())
	}

	switch {
	case !o.given("cache-file"):
		return cli.Absolute("-data-dir", o.DataDir)
	case o.cache.Path == "":
		return nil
	case slices.ContainsFunc(others, same):
		return cli.Invalid("-cache-file", o.cache.Path, "is already used by another flag", "choose a different file")
	}
	return cli.Absolute("-cache-file", o.cache.Path)
}

// checkProbes returns an error if the flags ask for pings that the agent cannot send.
func (o *options) checkProbes() error {
	if o.probeEvery == 0 {
		return nil
	}
	if err := probe.MayPing(); err != nil {
		return fmt.Errorf("-probe-interval: %w; give the agent the capability NET_RAW", err)
	}
	return nil
}

func (o *options) validateMonitoring() error {
	ip, port, err := net.SplitHostPort(o.httpAddress)
	if err == nil && ip != "" && ip != "localhost" {
		_, err = netip.ParseAddr(ip)
	}
	_, badPort := strconv.ParseUint(port, 10, 16)

	switch desc := o.backend().Describe(); {
	case o.httpAddress != "" && (err != nil || badPort != nil):
		return cli.Invalid("-http", o.httpAddress, "is not an IP address with a port",
			"use one such as "+defaultHTTP+", or :9655 for all addresses")
	case o.socket != "" && !filepath.IsAbs(o.socket):
		return cli.Absolute("-socket", o.socket)
	case o.logFormat != "text" && o.logFormat != "json":
		return cli.Invalid("-log-format", o.logFormat, "is not known", "use text or json")
	case o.probePeers < 1 || o.probePeers > probe.MostPeers:
		return cli.Invalid("-probe-peers", o.probePeers, "is out of range", fmt.Sprintf("use 1 to %d", probe.MostPeers))
	case o.probeEvery != 0 && !desc.TunnelAddresses:
		return fmt.Errorf("-probe-interval: the backend %s gives nodes no IPs in the pod network to ping; omit the flag",
			o.Backend.Name())
	}
	return cli.Period("-probe-interval", o.probeEvery)
}
