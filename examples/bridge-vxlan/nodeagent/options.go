package nodeagent

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"net/netip"
	"path"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

// Default paths.
const (
	defaultBinDir  = "/opt/cni/bin"
	defaultDataDir = "/var/lib/cni/networks"
	defaultStatus  = "/run/cnikit/status.json"
)

// options are the flags of all commands; each command uses some of them.
type options struct {
	given     map[string]bool // names of the flags in the arguments
	arguments []string
	build     string // the line of the command version
	dry       bool   // the agent only plans: it does not report or advertise

	node       string
	source     string
	topology   string
	kubeconfig string

	firewall firewallOptions

	network      string
	bridge       string
	confDir      string
	conflist     string
	templateFile string
	template     *install.Template // nil: the default
	badTemplate  error             // why the named template is invalid
	dataDir      string
	disableGC    bool
	status       string

	binDir      string
	executables string
	replace     bool

	portsRefused func() error // tryPorts, once: a trial delays the commits of other programs

	podCIDRs prefixes

	device string
	vni    int
	port   int
	mtu    int
	underlayOptions

	masquerade   bool
	keepSource   prefixes
	sourceFilter bool

	resync time.Duration
	serve  services

	gc gcOptions

	httpAddress, controlSocket string
	logFormat                  string
	logLevel                   slog.Level

	features []feature
	removals []func(context.Context, options) error // of the features, for uninstall

	holdFor, lockFor time.Duration // without flags, for tests; 0: the default of the engine, and lockPatience
}

func (o *options) sourceFlags(f *flag.FlagSet, env environment) {
	node := env.getenv("NODE_NAME")
	f.StringVar(&o.node, "node", node, "`name` of this node among the nodes (default: the environment variable NODE_NAME)")
	f.Lookup("node").DefValue = "" // the help must not depend on the environment
	f.StringVar(&o.source, "source", sourceFile, "`kind` of source of the nodes: file, or kube for the Nodes of the Kubernetes API")
	f.StringVar(&o.topology, "topology", defaultTopology, "source file: `file` with the nodes of the cluster")
	f.StringVar(&o.kubeconfig, "kubeconfig", "", "source kube: `file` that describes how to reach the API (default: the service account of the pod)")
}

// nameFlags registers the flags that select a conflist.
func (o *options) nameFlags(f *flag.FlagSet) {
	f.StringVar(&o.conflist, "conflist", "10-cnikit.conflist", "`name` of the conflist in -conf-dir, with the suffix .conflist")
	f.StringVar(&o.confDir, "conf-dir", "/etc/cni/net.d", "`directory` that the runtime reads conflists from")
	f.StringVar(&o.network, "network", "cnikit", "`name` of the network in the conflist")
	f.StringVar(&o.bridge, "bridge", "cni0", "`name` of the bridge that joins the pods of this node")
}

// contentFlags registers the flags for the rest of its content.
func (o *options) contentFlags(f *flag.FlagSet) {
	f.StringVar(&o.templateFile, "conflist-template", "", "`file` with a template for the conflist, as package cni/install describes it; read at the start (default, also when it is not there: cnikit-bridge with cnikit-ipam, and cnikit-portmap behind it)")
	f.StringVar(&o.dataDir, "data-dir", defaultDataDir, "`directory` of the address leases")
	f.BoolVar(&o.disableGC, "disable-gc", false, "have runtimes send no GC, which two that share the conflist need: each would free the addresses of the other's pods")
}

func (o *options) deviceFlags(f *flag.FlagSet) {
	f.StringVar(&o.device, "device", "", "`name` of the VXLAN device (default: cnikit. and the -vni)")
	o.vni = 5000
	f.Var((*number)(&o.vni), "vni", "VXLAN network identifier, a `number`")
}

func (o *options) statusFlag(f *flag.FlagSet, usage string) {
	f.StringVar(&o.status, "status-file", defaultStatus, usage)
}

// complete sets missing values that a command needs.
func (o *options) complete(env environment) error {
	if o.device == "" && o.vni != 0 {
		o.device = fmt.Sprintf("cnikit.%d", o.vni)
	}
	if o.executables == "" && o.binDir != "" {
		self, err := env.executable()
		if err != nil {
			return fmt.Errorf("find the directory of this program: %w; use -executables", err)
		}
		o.executables = filepath.Dir(self)
	}
	o.portsRefused = sync.OnceValue(tryPorts)
	o.readTemplate(env)
	return o.completeFeatures()
}

// linger keeps a former tunnel open for agents that see the last advertisement late: they repeat a
// failed request to the API server within a minute.
const linger = 2 * time.Minute

// tunnel returns the configuration of the backend.
func (o options) tunnel() vxlan.Config {
	return vxlan.Config{
		VNI: o.vni, Port: o.port, Device: o.device, MTU: o.mtu, Network: o.network, Masqueraded: o.masquerade && len(o.keepSource) == 0,
		MinimumMTU: o.minimumMTU, Linger: linger,
	}
}

// filter returns the configuration of the rules around the backend.
func (o options) filter() filter.Config {
	return filter.Config{
		Port: o.port, VNI: o.vni, Network: o.network, Inside: []string{o.bridge, o.device},
		KeepSource: o.keepSource, SkipMasquerade: !o.masquerade, SkipSources: !o.sourceFilter, Linger: linger,
		Tracking: o.firewall.tracking, AcceptForward: o.firewall.acceptForward,
	}
}

// number is the value of a flag: a decimal integer. Package flag would read 0100 as 64.
type number int

var _ flag.Value = (*number)(nil)

// Set implements [flag.Value].
func (n *number) Set(s string) error {
	v, err := strconv.Atoi(s)
	if err != nil && strings.HasPrefix(strings.ToLower(s), "0x") {
		var hex int64
		hex, err = strconv.ParseInt(s, 0, strconv.IntSize)
		v = int(hex)
	}
	if err != nil {
		return errors.New("it is not a whole number")
	}
	*n = number(v)
	return nil
}

// String implements [flag.Value].
func (n *number) String() string { return strconv.Itoa(int(*n)) }

// interval is the value of a flag: a duration. Its error explains the format.
type interval time.Duration

var _ flag.Value = (*interval)(nil)

// Set implements [flag.Value].
func (i *interval) Set(s string) error {
	d, err := time.ParseDuration(s)
	if _, notNumber := strconv.ParseFloat(s, 64); err != nil && notNumber == nil {
		return fmt.Errorf("it has no unit; write %ss for seconds, or %sm for minutes", s, s)
	}
	if err != nil {
		return errors.New("it is not a duration; write one such as 90s or 1m30s")
	}
	*i = interval(d)
	return nil
}

// String implements [flag.Value].
func (i *interval) String() string { return time.Duration(*i).String() }

// prefixes is the value of a flag: prefixes with commas between them. A repeated flag adds to them.
type prefixes []netip.Prefix

var _ flag.Value = (*prefixes)(nil)

// Set implements [flag.Value].
func (p *prefixes) Set(s string) error {
	for part := range strings.SplitSeq(s, ",") {
		prefix, err := netip.ParsePrefix(strings.TrimSpace(part))
		if err != nil {
			return fmt.Errorf("%q is not a prefix; write an address and a length, such as 10.1.2.0/24", part)
		}
		*p = append(*p, prefix)
	}
	return nil
}

// String implements [flag.Value].
func (p *prefixes) String() string {
	if len(*p) == 0 {
		return ""
	}
	return strings.Trim(fmt.Sprint([]netip.Prefix(*p)), "[]")
}

// These functions make the checks that no package can make, because the package would use its
// default instead. Most rules are in the package that gets the value; its error is returned under
// the name of the flag.

func (o options) validateNode() error {
	switch {
	case o.node == "":
		return &cni.FieldError{Key: "-node", Value: o.node, Reason: "is empty",
			Fix: "give this node's name among the nodes, or set the environment variable NODE_NAME; see \"" + programName + " help run\""}
	case o.resync == 0:
		return &cni.FieldError{Key: "-resync", Value: o.resync.String(), Reason: "is not an interval", Fix: "use one such as 1m, or a negative one for never"}
	}
	return nil
}

// validateSource refuses an unknown source, and flags of the other source, because they show a
// mistake.
func (o options) validateSource() error {
	others := map[string]string{sourceFile: "kubeconfig", sourceKube: "topology"}
	other, known := others[o.source]
	if !known {
		return &cni.FieldError{Key: "-source", Value: o.source, Reason: "is not a source of nodes", Fix: "use file or kube"}
	}
	if o.given[other] {
		return fmt.Errorf("-%s: has no meaning with -source %s; leave out one of the two", other, o.source)
	}
	if o.source == sourceFile {
		return absolute("-topology", o.topology)
	}
	if o.kubeconfig == "" {
		return nil
	}
	return absolute("-kubeconfig", o.kubeconfig)
}

func absolute(flag, path string) error {
	if filepath.IsAbs(path) {
		return nil
	}
	return &cni.FieldError{Key: flag, Value: path, Reason: "is not an absolute path", Fix: "start it with a slash"}
}

// validateStatus applies the rule of package cni/bridge for a readyFile.
func (o options) validateStatus() error {
	switch {
	case o.status == "":
		return nil
	case path.Clean(o.status) != o.status || !strings.HasPrefix(o.status, "/run/"):
		return &cni.FieldError{Key: "-status-file", Value: o.status, Reason: "is not a plain path of a file under /run, which a reboot empties",
			Fix: "use one such as " + defaultStatus}
	case !isPlain(filepath.Base(o.status)):
		return &cni.FieldError{Key: "-status-file", Value: o.status, Reason: "is hidden", Fix: "end it in a name that does not begin with a dot"}
	}
	return nil
}

func (o options) validateConflist() error {
	switch {
	case !isPlain(o.conflist):
		return &cni.FieldError{Key: "-conflist", Value: o.conflist, Reason: "is not a plain file name",
			Fix: "use a name without slashes that does not begin with a dot"}
	case filepath.Ext(o.conflist) != ".conflist": // runtimes read .conf and .json as single plugins
		return &cni.FieldError{Key: "-conflist", Value: o.conflist, Reason: "runtimes do not read lists from such a name", Fix: "end it in .conflist"}
	}
	return absolute("-conf-dir", o.confDir)
}

// validateUninstalled accepts an empty -conflist.
func (o options) validateUninstalled() error {
	if o.conflist == "" {
		return nil
	}
	return o.validateConflist()
}

// isPlain reports whether name is a file name that is not hidden.
func isPlain(name string) bool {
	return name != "" && name == filepath.Base(name) && !strings.ContainsAny(name, `/\`) && !strings.HasPrefix(name, ".")
}

func (o options) validateExecutables() error {
	if o.binDir == "" {
		if o.given["executables"] {
			return errors.New("-executables: there is nowhere to put them; give -bin-dir as well, or leave it out")
		}
		return nil
	}
	if err := absolute("-bin-dir", o.binDir); err != nil {
		return err
	}
	return absolute("-executables", o.executables)
}

func (o options) validateTunnel() error {
	c := o.tunnel()
	for _, v := range []struct {
		flag  string
		value *int
	}{{"vni", &c.VNI}, {"port", &c.Port}} {
		if *v.value == 0 && o.given[v.flag] {
			*v.value = -1 // invalid, where 0 would select the default
		}
	}
	var field *vxlan.FieldError
	if !errors.As(c.Validate(), &field) {
		return nil
	}
	value := field.Value
	switch field.Key {
	case "vni":
		value = o.vni
	case "port":
		value = o.port
	}
	return fmt.Errorf("-%s=%v: %s; %s", field.Key, value, field.Reason, field.Fix)
}

// validateNetwork reports errors that would otherwise appear when the conflist is made.
func (o options) validateNetwork() error {
	if err := absolute("-data-dir", o.dataDir); err != nil {
		return err
	}
	podCIDRs := o.podCIDRs
	if podCIDRs == nil {
		podCIDRs = prefixes{netip.MustParsePrefix("192.0.2.0/24")} // any prefix works
	}
	_, err := install.Conflist(o.pods(podCIDRs, o.mtu))
	var field *cni.FieldError
	if errors.As(err, &field) && flagOf(field.Key) != "" {
		return &cni.FieldError{Key: flagOf(field.Key), Value: field.Value, Reason: field.Reason, Fix: field.Fix}
	}
	return err
}

// flagOf returns the flag for a key of the conflist, or "".
func flagOf(key string) string {
	if strings.HasPrefix(key, "ipam.ranges") {
		return "-pod-cidrs"
	}
	return map[string]string{
		"name": "-network", "bridge": "-bridge", "mtu": "-mtu", "ipam.dataDir": "-data-dir",
		"tunnelDevice": "-device", "readyFile": "-status-file",
	}[key]
}

func (o options) validateBridge() error {
	if o.bridge == o.device {
		return &cni.FieldError{Key: "-bridge", Value: o.bridge, Reason: "is the name of the VXLAN device",
			Fix: "use another one, such as cni0, or name the device by -device"}
	}
	return nil
}
