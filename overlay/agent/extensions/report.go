package extensions

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/internal/advice"
	"github.com/cnikit/cnikit/overlay/agent"
)

// Status returns the state of extensions and places, for package datapath/extension/metrics. All extensions count as
// failing while this node cannot run them.
func (x *Host) Status() (s extension.Status) {
	if host := x.host.Load(); host != nil {
		s = host.Status()
		for i, e := range s.Extensions { // a source may publish these errors
			s.Extensions[i].Err = x.adviser.rewriteHints(e.Err)
			s.Extensions[i].LastError = x.adviser.rewriteHints(e.LastError)
		}
		return s
	}

	if list := x.registered.Load(); list != nil {
		for _, e := range *list {
			s.Extensions = append(s.Extensions, extension.Health{Extension: e, Err: errNoHost})
		}
	}
	return s
}

var errNoHost = errors.New("this node cannot run extensions; see its agent's warnings")

// Attachments returns the attached programs, for package datapath/metrics.
func (x *Host) Attachments() ([]attach.Status, error) {
	if host := x.host.Load(); host != nil {
		return host.List()
	}
	return nil, nil
}

// awaited describes what a rollout must wait for.
func (x *Host) awaited() []string {
	if x.registered.Load() == nil {
		return []string{"this agent has not received the list of extensions yet"}
	}

	found := x.awaitedPrograms()
	if x.required() && slices.Contains(x.linkPlaces(), extension.Pod) {
		found = append(found, awaitedExtensions(x.Status())...)
	}
	return found
}

// awaitedExtensions names the required extensions that are down and have no earlier answer in use.
func awaitedExtensions(s extension.Status) (found []string) {
	answered := map[string]bool{}
	for _, a := range s.Attachments {
		for _, u := range a.Extensions {
			answered[u.Name] = answered[u.Name] || u.State != extension.Omitted
		}
	}

	for _, e := range s.Extensions {
		if e.Policy == extension.Always && e.Err != nil && !answered[e.Name] {
			found = append(found, fmt.Sprintf("new pods wait for %v", &extension.Error{Extension: e.Name, Err: e.Err}))
		}
	}
	return found
}

// hookedPlace is an attachment in the status file.
type hookedPlace struct {
	Interface  string                        `json:"interface,omitempty"`
	Pod        string                        `json:"pod,omitempty"`
	State      extension.State               `json:"state"`
	Generation int                           `json:"generation"`
	Extensions map[string]extension.UseState `json:"extensions,omitempty"`
}

func (x *Host) details() any {
	places := map[string]hookedPlace{}
	for _, a := range x.Status().Attachments {
		places[a.Name] = hookedPlace{
			Interface: a.Context.Interface, Pod: podName(a.Context), State: a.State, Generation: a.Generation,
			Extensions: map[string]extension.UseState{},
		}
		for _, u := range a.Extensions {
			places[a.Name].Extensions[u.Name] = u.State
		}
	}
	return places
}

func podName(c extension.Context) string { return strings.Trim(c.PodNamespace+"/"+c.PodName, "/") }

// displayName names a place. For a pod it prefers the pod's name to the container ID, if the runtime sent it.
func displayName(a extension.AttachmentStatus) string {
	if name := podName(a.Context); name != "" {
		return "pod/" + name
	}
	return a.Name
}

// tables lists the extensions, and each place's hooks with their kernel counters.
func (x *Host) tables() []agent.Table {
	s := x.Status()
	loaded, _ := x.Attachments() // unreadable attachments are reported as warnings
	return []agent.Table{extensionTable(s), hookTable(s, loaded)}
}

// extensionTable has a row for each extension, with the health of its process and the number of places in each state.
func extensionTable(s extension.Status) agent.Table {
	t := agent.Table{Name: "extensions", Columns: []string{"EXTENSION", "POLICY", "VERSION", "PROCESS", "PLACES"}}
	for _, e := range s.Extensions {
		process := "up"
		if e.Err != nil {
			process = "down"
		}

		counts := map[extension.UseState]int{}
		for _, a := range s.Attachments {
			for _, u := range a.Extensions {
				if u.Name != e.Name {
					continue
				}
				counts[u.State]++
				if u.Err != nil && e.Err == nil {
					process = "refused" // its version is not the one that runs
				}
			}
		}

		var places []string
		for state, n := range counts {
			places = append(places, fmt.Sprintf("%s=%d", state, n))
		}
		slices.Sort(places)
		t.Rows = append(t.Rows, []string{e.Name, string(e.Policy), e.Serving, process, strings.Join(places, ",")})
	}
	return t
}

// hookTable lists the hooks of each place (a pod's link, a device or the cgroup) in the order in which they run. A
// place without hooks gets one row. TERMINATIONS counts how often a pre hook has ended the run, or a post hook has
// replaced the verdict.
func hookTable(s extension.Status, loaded []attach.Status) agent.Table {
	t := agent.Table{
		Name: "hooks", Columns: []string{"PLACE", "INTERFACE", "STATE", "ENTRYPOINT", "HOOK", "KIND", "RUNS", "TERMINATIONS"},
	}
	kernel := map[string]attach.Status{}
	for _, l := range loaded {
		kernel[l.Name] = l
	}

	for _, a := range s.Attachments {
		place := []string{displayName(a), a.Context.Interface, string(a.State)}
		l := kernel[a.Name]
		if len(l.Hooks) == 0 {
			t.Rows = append(t.Rows, place)
		}
		for i, h := range l.Hooks {
			row := slices.Concat(place, []string{h.Entrypoint, h.Owner + "/" + h.Name, h.Kind.String()})
			if i < len(l.Counters) {
				row = append(row, fmt.Sprint(l.Counters[i].Runs), fmt.Sprint(l.Counters[i].Terminations))
			}
			t.Rows = append(t.Rows, row)
		}
	}

	// Sort by place and interface only, so that the hooks keep their order.
	slices.SortStableFunc(t.Rows, func(a, b []string) int { return slices.Compare(a[:2], b[:2]) })
	return t
}

// An adviser rewrites the hints in errors from the datapath packages, which name Go fields, for the agent's operator.
// It maps each hint to its replacement.
type adviser map[error]string

const omitPlace = "or remove the hook point from -extension-points"

func newAdviser(o Options) adviser {
	a := adviser{
		advice.CgroupPath:    "-extension-cgroup is not in a cgroup2 file system",
		advice.JoinPrograms:  "detach programs of other tools, " + omitPlace,
		advice.ReplaceQdisc:  "delete it with tc, upgrade to Linux 6.6, " + omitPlace,
		advice.SetNetNS:      "give the agent of each network namespace its own -bpf-dir",
		advice.SetPriority:   "delete it with tc, " + omitPlace,
		advice.AllowLink:     "set spec.link in its DatapathExtension",
		advice.AllowUID:      "set spec.uid in its DatapathExtension, or change its user",
		advice.GrantMap:      "the agent's entrypoints have no maps to share",
		advice.MigrateMap:    "run the version of the extension that created the map, or one that converts it",
		advice.RaiseMapLimit: "raise -extension-map-mib",
		advice.MigrateOnLoad: "convert it with Options.Migrate, or give it a new name if it may start empty",
	}

	if o.Programs != nil {
		a[advice.GrantMap] = "grant it with spec.maps in its DatapathExtension, or with Options.Each.Maps in the agent"
	}
	if o.Source == sourceDirectory {
		a[advice.AllowLink] = "run the agent with -extension-link"
		a[advice.AllowUID] = "run it as root, or as the user of the agent"
	}
	return a
}

// replacement returns the advice for operators, or else the original.
func (a adviser) replacement(original error) string {
	var program advice.Takeover
	if errors.As(original, &program) {
		return fmt.Sprintf("detach the program %d with the tool that attached it, %s", uint32(program), omitPlace)
	}
	return cmp.Or(a[original], original.Error())
}

// rewriteHints returns err with its hints replaced. The result still matches the same targets in [errors.Is].
func (a adviser) rewriteHints(err error) error {
	found := advice.In(err)
	if len(found) == 0 {
		return err
	}

	text := err.Error()
	for _, original := range found {
		text = strings.ReplaceAll(text, original.Error(), a.replacement(original))
	}
	return &advisedError{text, err}
}

// An advisedError is an error whose hints an [adviser] has rewritten.
type advisedError struct {
	text  string
	cause error
}

func (e *advisedError) Error() string { return e.text }
func (e *advisedError) Unwrap() error { return e.cause }

// advisedLog rewrites the hints in the errors that the extension host logs.
type advisedLog struct {
	slog.Handler
	adviser adviser
}

// Handle implements [slog.Handler].
func (l advisedLog) Handle(ctx context.Context, r slog.Record) error {
	changed := slog.NewRecord(r.Time, r.Level, r.Message, r.PC)
	for attr := range r.Attrs {
		if err, ok := attr.Value.Any().(error); ok {
			attr.Value = slog.AnyValue(l.adviser.rewriteHints(err))
		}
		changed.AddAttrs(attr)
	}
	return l.Handler.Handle(ctx, changed)
}
