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

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/flannel"
	"github.com/cnikit/cnikit/overlay/agent/internal/gc"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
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
	hasRunFlags    bool       // and so the flags of all features
	build          string     // the line of the command version

	files    conflist.Settings
	underlay underlay.Settings
	gc       gc.Settings
	flannel  flannel.Step
	cache    overlay.CacheOptions
	engine   reconcile.Options

	topology                 string
	masquerade, sourceFilter bool
	keepPlugin               bool
	pluginReason             string // why the node has another plugin than the flag suggests
	tracking                 string

	httpAddress, socket string
	logFormat           string
	logLevel            slog.Level

	probeEvery, lockTimeout time.Duration
	probePeers              int
}

func trackings() []string {
	return []string{filter.TrackWhenNeeded: "auto", filter.TrackAlways: "always", filter.TrackNever: "never"}
}

func newOptions(c Config, stdout, stderr io.Writer) *options {
	c = c.withDefaults()
	info, _ := debug.ReadBuildInfo()
	o := &options{
		Config: c, stdout: text.Terminal{To: stdout}, stderr: text.Terminal{To: stderr},
		build:    cli.Version(c.Program, c.Version, info),
		topology: "/etc/" + c.Network + "/topology.json", logFormat: "text", probePeers: 5,
		masquerade: !c.Filter.SkipMasquerade, sourceFilter: !c.Filter.SkipSources, tracking: "auto",
	}
	if c.Filter.Tracking == filter.TrackAlways || c.Filter.Tracking == filter.TrackNever {
		o.tracking = trackings()[c.Filter.Tracking]
	}
	o.files.RunDir = filepath.Dir(c.StatusFile) // also serves an agent without a status file
	return o
}

func (o *options) given(name string) bool { return cli.Given(o.flags.FlagSet, name) }

// parsed completes the values that all commands share.
func (o *options) parsed(f *cli.Flags) {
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
	o.parsed(f)
	tracking := slices.Index(trackings(), o.tracking)
	if tracking < 0 {
		return cli.Invalid("-track-tunnel", o.tracking, "is not known", "use auto, always or never")
	}
	o.Filter.Tracking = filter.Tracking(tracking)
	o.Filter.SkipMasquerade, o.Filter.SkipSources = !o.masquerade, !o.sourceFilter
	flagDataDir := o.DataDir
	ignored, err := o.configureFeatures()
	if err != nil {
		return err
	}
	if o.Backend == nil {
		return cmp.Or(ignored,
			errors.New("the agent does not have a backend; set Config.Backend, or let the Configure of a feature set it"))
	}
	if !o.given("cache-file") {
		o.cache.Path = o.defaultCache(flagDataDir)
	}
	facts, described := overlay.Describe(o.Backend)
	if described && facts.Device == "" && o.Backend.Overhead() == 0 && !o.given("direct") {
		o.underlay.Direct = "always" // the backend does not have a tunnel
	}
	if o.flannel != "" && facts.TunnelAddresses && facts.Device != "" && !o.given("translate-sources") {
		o.Filter.TranslateSources = true // as flannel does
	}
	o.files.Device, o.files.Masqueraded = facts.Device, !o.Filter.SkipMasquerade
	if err := o.loadFiles(ctx); err != nil {
		return err
	}
	o.gc.Network, o.gc.ConfDir, o.gc.BinDir = o.Network, o.Conflist.Dir, o.Executables.Dir
	o.gc.DataDir, o.gc.Sandboxes = o.DataDir, o.Sandboxes
	return firstError(checks...)
}

// defaultCache returns the path of the stored topology. Earlier releases ignored a DataDir that a feature had set, so
// their file in flagDataDir stays in use.
func (o *options) defaultCache(flagDataDir string) string {
	name := ".cnikit-topology-" + o.Network // not a valid name of a network, so it does not collide with leases
	if !host.HasFile(o.DataDir, name) && host.HasFile(flagDataDir, name) {
		return filepath.Join(flagDataDir, name)
	}
	return filepath.Join(o.DataDir, name)
}

// configureFeatures lets the features change the configuration. A feature cannot stop a command that lacks its flags,
// because nobody could correct them; the first such error is returned as ignored.
func (o *options) configureFeatures() (ignored, err error) {
	o.choosePlugin()
	chosen, command := o.Conflist, o.flags.Name()
	for _, feature := range o.Features {
		if feature.Configure == nil {
			continue
		}
		err := feature.Configure(&o.Config)
		if err != nil && (o.hasRunFlags || command == "uninstall" && feature.UninstallFlags != nil) {
			return nil, err
		}
		ignored = cmp.Or(ignored, err)
	}
	if o.Conflist != chosen {
		o.choosePlugin()
	}
	return ignored, nil
}

// configureByDefaults is configure for a command that has no flags of features. Its own flags win, because they may
// repeat what a flag of a feature has told the running agent. The error is that of a feature, and not fatal.
func (o *options) configureByDefaults(f *cli.Flags) error {
	o.setFeatureDefaults()
	o.parsed(f)
	given := map[string]string{}
	f.Visit(func(one *flag.Flag) { given[one.Name] = one.Value.String() })
	err, _ := o.configureFeatures()
	for name, value := range given {
		if f.Lookup(name).Value.String() != value {
			_ = f.Set(name, value) // it was parsed before
		}
	}
	o.choosePlugin() // -plugin may be "auto" again
	return err
}

// setFeatureDefaults gives the flags of the features their defaults, for a command that lacks them. Features may look
// up the other flags of run, so these are defined on a copy of the options.
func (o *options) setFeatureDefaults() {
	_, _ = runCommand(newOptions(o.Config, o.stdout, o.stderr)).NewFlags() // run reports a clash
}

// loadFiles completes the settings of conflist and executables.
func (o *options) loadFiles(ctx context.Context) error {
	if o.Executables.From == "" && o.Executables.Dir != "" {
		self, err := os.Executable()
		if err != nil {
			return fmt.Errorf("find the directory of this program: %w; use -executables", err)
		}
		o.Executables.From = filepath.Dir(self)
	}
	s, c := &o.files, o.Conflist
	s.Program, s.Network, s.DataDir, s.StatusFile = o.Program, o.Network, o.DataDir, o.StatusFile
	s.Dir, s.Name, s.Plugin, s.Bridge, s.Template = c.Dir, c.Name, c.Plugin, c.Bridge, c.Template
	s.BinDir, s.From, s.Builtin = o.Executables.Dir, o.Executables.From, o.Plugins
	if o.StatusFile != "" {
		s.RunDir = filepath.Dir(o.StatusFile)
	}
	log := slog.New(slog.DiscardHandler) // the other commands print results, not a log
	if command := o.flags.Name(); command == "run" || command == "install" {
		log = o.Log
	}
	s.Load(ctx, log)
	return nil
}

// filterConfig returns the configuration of the rules around the backend.
func (o *options) filterConfig() filter.Config {
	c := o.Filter
	c.Network, c.Inside = o.Network, slices.Clone(c.Inside)
	if o.Conflist.Bridge != "" {
		c.Inside = append(c.Inside, o.Conflist.Bridge)
	}
	return c
}

// closeBackend leaves the network as it is.
func (o *options) closeBackend() {
	if backend, ok := o.Backend.(io.Closer); ok {
		_ = backend.Close() // only a connection to the kernel ends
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

// These functions make the checks that a package cannot make, because it would use its default instead. Most rules are
// in the package that gets the value.

// validateRun checks the flags of run.
func (o *options) validateRun() error {
	return firstError(
		o.validateSource, o.validateTimes, o.underlay.Validate, o.validateStatus, o.validateExecutables,
		o.files.ValidateName, func() error { return o.files.Validate(nil, o.MTU) }, o.files.ValidateBridge,
		o.validateCache, o.validateMonitoring, o.gc.Validate,
	)
}

func (o *options) validateSource() error {
	if o.Node == "" {
		return cli.Invalid("-node", o.Node, "is empty", "give this node's name among the nodes, "+
			`or set the environment variable NODE_NAME; see "`+o.Program+` help run"`)
	}
	return cli.Absolute("-topology", o.topology)
}

func (o *options) validateTimes() error {
	switch {
	case o.engine.Resync == 0:
		return cli.Invalid("-resync", "0s", "is not an interval", "use one such as 1m, or a negative one for never")
	case o.engine.HoldFor <= 0:
		return cli.Invalid("-hold-deletes", o.engine.HoldFor.String(), "is not positive", "use one such as 10s")
	case o.lockTimeout < 0:
		return cli.Invalid("-lock-timeout", o.lockTimeout.String(), "is negative", "use one such as 10s")
	case o.cache.Grace < 0:
		return cli.Invalid("-tunnel-grace", o.cache.Grace.String(), "is negative", "use the duration of a roll-out, or 0")
	case o.cache.MaxAge < 0:
		return cli.Invalid("-cache-max-age", o.cache.MaxAge.String(), "is negative", "use one such as 24h, or 0 for any age")
	}
	return nil
}

// validateStatus applies the rule of the plugins for a readyFile.
func (o *options) validateStatus() error {
	switch file := o.StatusFile; {
	case file == "":
		return nil
	case path.Clean(file) != file || !strings.HasPrefix(file, "/run/"):
		return cli.Invalid("-status-file", file, "is not a plain path of a file under /run, which a reboot empties",
			"use one such as /run/"+o.Network+"/status.json")
	case !host.IsPlain(filepath.Base(file)):
		return cli.Invalid("-status-file", file, "is hidden", "end it in a name that does not begin with a dot")
	}
	return nil
}

func (o *options) validateExecutables() error {
	switch e := o.Executables; {
	case e.Dir != "":
		return cmp.Or(cli.Absolute("-bin-dir", e.Dir), cli.Absolute("-executables", e.From))
	case o.given("executables"):
		return errors.New("-executables: there is nowhere to put them; give -bin-dir as well, or leave it out")
	}
	return nil
}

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
		return cli.Invalid("-cache-file", o.cache.Path, "is the file of another flag", "name a file of its own")
	}
	return cli.Absolute("-cache-file", o.cache.Path)
}

func (o *options) validateMonitoring() error {
	ip, port, err := net.SplitHostPort(o.httpAddress)
	if err == nil && ip != "" && ip != "localhost" {
		_, err = netip.ParseAddr(ip)
	}
	_, badPort := strconv.ParseUint(port, 10, 16)
	switch facts, _ := overlay.Describe(o.Backend); {
	case o.httpAddress != "" && (err != nil || badPort != nil):
		return cli.Invalid("-http", o.httpAddress, "is not an IP address with a port",
			"use one such as "+defaultHTTP+", or :9655 for all addresses")
	case o.socket != "" && !filepath.IsAbs(o.socket):
		return cli.Absolute("-socket", o.socket)
	case o.logFormat != "text" && o.logFormat != "json":
		return cli.Invalid("-log-format", o.logFormat, "is not known", "use text or json")
	case o.probePeers < 1 || o.probePeers > probe.MostPeers:
		return cli.Invalid("-probe-peers", o.probePeers, "is out of range", fmt.Sprintf("use 1 to %d", probe.MostPeers))
	case o.probeEvery != 0 && !facts.TunnelAddresses:
		return fmt.Errorf("-probe-interval: the backend %s does not give nodes addresses on the path of pods; "+
			"leave the flag out", o.Backend.Name())
	}
	return cli.Period("-probe-interval", o.probeEvery)
}
