package plugin

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/internal/textfile"
	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/hostlocal"
)

// Config is the part of a network configuration that the plugin reads. It is
// compatible with host-local.
type Config struct {
	IPAM          IPAM          `json:"ipam"`
	RuntimeConfig RuntimeConfig `json:"runtimeConfig"`
	Args          Args          `json:"args"`
}

// IPAM is the "ipam" object.
type IPAM struct {
	Type string `json:"type"`

	// Range is a single range, which comes before Ranges. It is ignored without a subnet, except
	// for its exclusions, which apply to all ranges.
	Range
	Ranges [][]Range `json:"ranges"` // range sets; an attachment gets one address of each

	Routes     json.RawMessage `json:"routes"`     // list of routes, in the form of a result
	ResolvConf string          `json:"resolvConf"` // path of a resolv.conf(5) to report as DNS settings; default none
	DataDir    string          `json:"dataDir"`    // absolute path; default hostlocal.DefaultDataDir

	// Quarantine is how long a released address stays unused before it is assigned again
	// without a request, in the form of [time.ParseDuration], such as "5m"; default none.
	Quarantine string `json:"quarantine"`
	// RefuseDuplicate makes ADD fail for an attachment that already has its addresses, as
	// host-local does. Without it, ADD returns the same addresses.
	RefuseDuplicate bool `json:"refuseDuplicate"`
	// NotReadyWhenFull makes STATUS fail with code 50 while a range set is full, as the
	// specification recommends. Kubernetes evicts every pod of a node whose STATUS fails for
	// five minutes, so without it STATUS succeeds and logs a warning.
	NotReadyWhenFull bool `json:"notReadyWhenFull"`
}

// Range is a range as written in the configuration, see [ipam.ParseRange].
type Range struct {
	Subnet     string   `json:"subnet"`
	RangeStart string   `json:"rangeStart"`
	RangeEnd   string   `json:"rangeEnd"`
	Gateway    string   `json:"gateway"` // "none": the range does not have one
	Exclude    []string `json:"exclude"` // addresses and subnets that are never assigned; host-local ignores them
}

// parse returns the range. Only its exclusions are not normalized.
func (r Range) parse() (ipam.Range, error) {
	parsed, err := ipam.ParseRange(r.Subnet, r.RangeStart, r.RangeEnd, r.Gateway)
	if !parsed.Subnet.IsValid() { // a range that only lacks addresses is judged with its set
		return ipam.Range{}, err
	}

	for _, text := range r.Exclude {
		excluded, err := ipam.ParseExclude(text)
		if err != nil {
			return ipam.Range{}, err
		}
		parsed.Exclude = append(parsed.Exclude, excluded)
	}
	return parsed, nil
}

// RuntimeConfig holds the capabilities ipRanges and ips.
type RuntimeConfig struct {
	IPRanges [][]Range `json:"ipRanges"` // range sets, which come before the configured ones
	IPs      []string  `json:"ips"`      // requested addresses; a prefix length is ignored
}

// Args is the "args" object; args.cni.ips are requested addresses.
type Args struct {
	CNI struct {
		IPs []string `json:"ips"`
	} `json:"cni"`
}

// Validate reports the first invalid value, as a [*cni.FieldError]. It accepts a configuration
// without ranges, which the runtime may pass to ADD, but not to STATUS.
func (c Config) Validate() error {
	if d := c.IPAM.DataDir; d != "" && !filepath.IsAbs(d) {
		return &cni.FieldError{Key: "ipam.dataDir", Value: d, Reason: "is not an absolute path",
			Fix: "write one such as " + hostlocal.DefaultDataDir + ", which is the default"}
	}
	if _, err := c.PoolOptions(); err != nil {
		return err
	}
	if _, err := c.RangeSets(); err != nil {
		return err
	}
	if _, err := c.requested(); err != nil {
		return err
	}
	_, err := c.routes()
	return err
}

// Store returns the store of a network in the configured directory. It keeps release times for the quarantine, and has
// [hostlocal.Options].LateSync. It ignores an invalid quarantine, which [Config.Validate] reports, because cleaning up
// does not need it.
func (c Config) Store(network string) (*hostlocal.Store, error) {
	o, _ := c.PoolOptions()
	return hostlocal.New(c.dataDir(), network, hostlocal.Options{Rest: o.Quarantine, LateSync: true})
}

// PoolOptions returns the options of the pool. An error is a [*cni.FieldError].
func (c Config) PoolOptions() (ipam.PoolOptions, error) {
	o := ipam.PoolOptions{RefuseHeld: c.IPAM.RefuseDuplicate}
	text := c.IPAM.Quarantine
	if text == "" {
		return o, nil
	}

	d, err := time.ParseDuration(text)
	if err != nil || d < 0 {
		return o, &cni.FieldError{Key: "ipam.quarantine", Value: text, Reason: "is not a duration",
			Fix: `write a number and its unit, such as "30s" or "5m"`}
	}
	o.Quarantine = d
	return o, nil
}

// RangeSets returns the normalized range sets in host-local's order: capability ipRanges, the
// single range, key ranges. The order decides the number of each set's last_reserved_ip file. An
// error is a [*cni.FieldError].
func (c Config) RangeSets() ([]ipam.RangeSet, error) {
	p := setParser{}
	for i, ranges := range c.RuntimeConfig.IPRanges {
		p.add(fmt.Sprintf("runtimeConfig.ipRanges[%d]", i), ranges)
	}

	// ipam.exclude belongs to the single range if that is the only one. Otherwise it applies to all ranges, below.
	alone := len(c.RuntimeConfig.IPRanges)+len(c.IPAM.Ranges) == 0
	if single := c.IPAM.Range; single.Subnet != "" {
		if !alone {
			single.Exclude = nil
		}
		p.add("ipam", []Range{single})
	}

	for i, ranges := range c.IPAM.Ranges {
		p.add(fmt.Sprintf("ipam.ranges[%d]", i), ranges)
	}
	if !alone {
		p.exclude(c.IPAM.Exclude)
	}
	return p.finish()
}

// requested returns the addresses requested by args and capabilities.
func (c Config) requested() ([]netip.Addr, error) {
	var addrs []netip.Addr
	for _, list := range []struct {
		key   string
		texts []string
	}{{"args.cni.ips", c.Args.CNI.IPs}, {"runtimeConfig.ips", c.RuntimeConfig.IPs}} {
		for i, text := range list.texts {
			addr, err := parseAddr(text)
			if err != nil {
				return nil, &cni.FieldError{Key: list.key + "[" + strconv.Itoa(i) + "]", Value: text,
					Reason: "is not an IP address", Fix: "request one such as 10.1.0.5, with or without a prefix length"}
			}
			addrs = append(addrs, addr)
		}
	}
	return addrs, nil
}

// parseAddr reads an address; a prefix length after it is ignored, as in host-local. Zones are
// refused: they name an interface of one machine.
func parseAddr(text string) (netip.Addr, error) {
	if strings.Contains(text, "/") {
		p, err := netip.ParsePrefix(text) // it rejects zones
		return p.Addr().Unmap(), err
	}

	addr, err := netip.ParseAddr(text)
	if err == nil && addr.Zone() != "" {
		err = errors.New("the address has a zone")
	}
	return addr.Unmap(), err
}

// routes returns the routes for the result. They have the format of a result, so the parser of
// results reads them and keeps unknown keys.
func (c Config) routes() ([]cni.Route, error) {
	if len(c.IPAM.Routes) == 0 {
		return nil, nil
	}

	document, err := json.Marshal(map[string]json.RawMessage{"routes": c.IPAM.Routes})
	if err != nil {
		return nil, err
	}

	r, err := cni.ParseResult(document, newestVersion)
	if err != nil {
		if inner := errors.Unwrap(err); inner != nil {
			err = inner // without "parse result"
		}
		return nil, &cni.FieldError{Key: "ipam.routes", Value: c.IPAM.Routes, Reason: err.Error(),
			Fix: `write routes such as [{"dst": "0.0.0.0/0", "gw": "10.1.0.1"}]`}
	}
	return r.Routes, nil
}

// newestVersion is the version in whose format routes are read.
const newestVersion = "1.1.0"

// setParser collects range sets and records the configuration path of each, for errors. It keeps
// the first error.
type setParser struct {
	sets  []ipam.RangeSet
	paths []string // of each set
	err   error
}

// add parses and appends one range set. path is its key in the configuration, such as "ipam.ranges[0]".
func (p *setParser) add(path string, ranges []Range) {
	if p.err != nil {
		return
	}

	set := ipam.RangeSet{}
	p.paths = append(p.paths, path)
	for i, r := range ranges {
		parsed, err := r.parse()
		if err != nil {
			p.err = p.locate(err, len(p.sets), i)
			return
		}
		set = append(set, parsed)
	}
	p.sets = append(p.sets, set)
}

func (p *setParser) finish() ([]ipam.RangeSet, error) {
	if p.err != nil {
		return nil, p.err
	}

	sets, err := ipam.NormalizeSets(p.sets)
	var re *ipam.RangeError
	if errors.As(err, &re) {
		return nil, p.locate(err, re.Set, re.Range)
	}
	return sets, err
}

// locate turns a range's error into an error with the key of the configuration.
func (p *setParser) locate(err error, set, i int) error {
	var re *ipam.RangeError
	if !errors.As(err, &re) {
		return err
	}

	key := p.paths[set]
	if re.Key == "" { // the set as a whole
		return &cni.FieldError{Key: key, Value: []Range{}, Reason: re.Reason, Fix: re.Fix}
	}
	if key != "ipam" {
		key = fmt.Sprintf("%s[%d]", key, i)
	}
	return &cni.FieldError{Key: key + "." + re.Key, Value: re.Value, Reason: re.Reason, Fix: re.Fix}
}

// readResolvConf reads the lines of a resolv.conf(5) that a result can contain. Like
// host-local, it joins all search and options lines, although the resolver uses only the last
// one.
func readResolvConf(path string) (dns cni.DNS, _ error) {
	data, err := document.ReadFile(path, 1<<20)
	if err != nil {
		return dns, err
	}
	text, err := textfile.Decode(data)
	if err != nil {
		return dns, err
	}

	for line := range strings.Lines(strings.ReplaceAll(string(text), "\r", "\n")) {
		words := strings.Fields(line)
		if len(words) == 0 || strings.ContainsAny(words[0][:1], "#;") {
			continue
		}

		// Unknown keywords are ignored, so a garbled one would silently lose its setting.
		if strings.ContainsFunc(words[0], func(r rune) bool { return r < ' ' || r > '~' }) {
			return dns, fmt.Errorf("%+q is not a keyword; save the file as UTF-8", document.Short(words[0]))
		}
		if len(words) < 2 {
			continue
		}

		switch values := words[1:]; words[0] {
		case "nameserver":
			dns.Nameservers = append(dns.Nameservers, values[0])
		case "domain":
			dns.Domain = values[0]
		case "search":
			dns.Search = append(dns.Search, values...)
		case "options":
			dns.Options = append(dns.Options, values...)
		}
	}
	return dns, nil
}
