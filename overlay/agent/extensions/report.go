package extensions

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/overlay/agent"
)

// Status returns the state of extensions and places, for package datapath/extension/metrics. All extensions count as
// failing while this node cannot run them.
func (x *Host) Status() (s extension.Status) {
	if host := x.host.Load(); host != nil {
		s = host.Status()
		for i, e := range s.Extensions { // a source may publish these errors
			s.Extensions[i].Err, s.Extensions[i].LastError = x.adviser.error(e.Err), x.adviser.error(e.LastError)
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

var errNoHost = errors.New("this node cannot run extensions, see the warnings of its agent")

// Attachments returns the attached programs, for package datapath/metrics.
func (x *Host) Attachments() ([]attach.Status, error) {
	if host := x.host.Load(); host != nil {
		return host.List()
	}
	return nil, nil
}

func (x *Host) blockers() []string {
	switch {
	case x.registered.Load() == nil:
		return []string{"this agent has not received the list of extensions yet"}
	case x.required() && slices.Contains(x.kinds(), extension.Pod):
		return awaitedExtensions(x.Status())
	}
	return nil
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
			a.Context.Interface, podName(a.Context), a.State, a.Generation, map[string]extension.UseState{},
		}
		for _, u := range a.Extensions {
			places[a.Name].Extensions[u.Name] = u.State
		}
	}
	return places
}

func podName(c extension.Context) string { return strings.Trim(c.PodNamespace+"/"+c.PodName, "/") }

// displayName has the name of a pod in place of the ID of its container, if the runtime has sent it.
func displayName(a extension.AttachmentStatus) string {
	if name := podName(a.Context); name != "" {
		return "pod/" + name
	}
	return a.Name
}

// tables lists the extensions, and the hooks of each place with the counts of the kernel.
func (x *Host) tables() []agent.Table {
	s := x.Status()
	loaded, _ := x.Attachments() // the warnings have the attachments that cannot be read
	return []agent.Table{extensionTable(s), hookTable(s, loaded)}
}

func extensionTable(s extension.Status) agent.Table {
	t := agent.Table{Name: "extensions", Columns: []string{"EXTENSION", "POLICY", "VERSION", "PROCESS", "PLACES"}}
	for _, e := range s.Extensions {
		process, counts := "up", map[extension.UseState]int{}
		if e.Err != nil {
			process = "down"
		}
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

// hookTable has the hooks of a place in the order in which they run, and one row for a place without hooks.
func hookTable(s extension.Status, loaded []attach.Status) agent.Table {
	t := agent.Table{
		Name: "hooks", Columns: []string{"PLACE", "INTERFACE", "STATE", "ENTRYPOINT", "HOOK", "KIND", "RUNS", "TERMINATIONS"},
	}
	kernel := map[string]attach.Status{}
	for _, l := range loaded {
		kernel[l.Name] = l
	}
	for _, a := range s.Attachments {
		place, l := []string{displayName(a), a.Context.Interface, string(a.State)}, kernel[a.Name]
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
	slices.SortStableFunc(t.Rows, func(a, b []string) int { return slices.Compare(a[:2], b[:2]) })
	return t
}
