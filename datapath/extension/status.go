package extension

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
)

// ErrUnavailable means that an extension is down or does not answer in time, or that a source has not delivered
// its list yet.
var ErrUnavailable = errors.New("unavailable")

// Error is the failure of an extension in one collection.
type Error struct {
	Extension string
	Err       error
}

// Error limits the length of the text, because the extension chooses parts of it.
func (e *Error) Error() string { return fmt.Sprintf("extension %q: %.4000v", e.Extension, e.Err) }

// Unwrap returns Err.
func (e *Error) Unwrap() error { return e.Err }

// State is the state of an attachment.
type State string

// The states of attachments.
const (
	Ready     State = "ready"     // it runs with the current hooks of all extensions
	Degraded  State = "degraded"  // it runs with cached or omitted extensions, or has lost a point or its pins
	Waiting   State = "waiting"   // it is not loaded as requested; earlier programs stay, and the host tries again
	Recovered State = "recovered" // it runs as an earlier process left it, until Attach or Detach
)

// UseState is the state of an extension in an attachment.
type UseState string

// The states of extensions in an attachment.
const (
	Attached UseState = "attached"
	Unused   UseState = "unused"  // the extension does not want hooks here
	Cached   UseState = "cached"  // the extension failed, and an earlier answer applies
	Omitted  UseState = "omitted" // the attachment does not have the hooks of the extension
	Pending  UseState = "pending" // only in a [Report]: the host has not applied the answer of the process yet
)

// Status is the state of a host. Its lists are sorted by name.
type Status struct {
	Extensions  []Health
	Attachments []AttachmentStatus
	Err         error  // of the sources, and of pins that the host cannot read or restore
	Loads       uint64 // collections that the host has passed to the verifier
	Repairs     uint64 // events with the reason Repaired
}

// Health is the state of an extension.
type Health struct {
	Extension
	Serving             string // the version that the process reports, if any
	Err                 error  // nil if the host can call the extension
	LastError           error  // its last failure in any collection
	Idle                bool   // it has the policy Always and has answered, but does not have a hook anywhere
	Prepare, Instrument Calls
}

// Calls counts the calls of one phase.
type Calls struct {
	Count, Failures uint64
	Total, Last     time.Duration
}

// AttachmentStatus is the state of an attachment. [Host.List] returns its hooks and their counters.
type AttachmentStatus struct {
	Name       string
	Context    Context
	State      State
	Err        error // why it is Waiting; in other states, the same as Lost
	Lost       error // the pins and points that the host cannot repair; a point matches [attach.ErrGone] or ErrTaken
	Generation int   // the active one, or 0
	Extensions []Use
	Ignored    []datapath.Constraint // constraints that name absent hooks
}

// Use is the state of an extension in an attachment.
type Use struct {
	Name  string
	State UseState
	Err   error // an [*Error], or nil
}

// Reason is the kind of an [Event].
type Reason string

// The reasons.
const (
	Up           Reason = "up"
	Down         Reason = "down"
	Unregistered Reason = "unregistered"
	Changed      Reason = "changed"
	Detached     Reason = "detached"
	SourceFailed Reason = "source failed"
	Repaired     Reason = "repaired" // Err is the fault that the host has found
)

// Event is a change of the health of an extension, or of an attachment: its state, its generation, or the state of an
// extension in it. For an event about a source or Options.Root, both Extension and Attachment are empty.
type Event struct {
	Reason                Reason
	State                 State // with Changed
	Extension, Attachment string
	Err                   error
}

func (h *Host) emit(e Event) {
	log, args := h.opts.Log.Info, []any{"extension", e.Extension, "attachment", e.Attachment, "state", e.State}
	if e.Err != nil {
		log, args = h.opts.Log.Warn, append(args, "error", e.Err)
	}
	log("datapath: "+string(e.Reason), args...)

	if h.opts.OnEvent != nil {
		h.opts.OnEvent(e)
	}
}

// Status returns the state of the host. It does not wait for extensions or for the kernel.
func (h *Host) Status() Status {
	h.mu.Lock()
	defer h.mu.Unlock()

	s := Status{
		Loads: h.loads.Load(), Repairs: h.repairs.Load(), Err: errors.Join(errors.Join(h.sourceErrs...), h.unread, h.rootErr),
	}
	for _, c := range h.clients {
		s.Extensions = append(s.Extensions, c.status())
	}

	for _, name := range sortedKeys(h.attachments) {
		a := h.attachments[name].status
		a.Extensions, a.Ignored = slices.Clone(a.Extensions), slices.Clone(a.Ignored)
		s.Attachments = append(s.Attachments, a)
	}

	for i, e := range s.Extensions {
		s.Extensions[i].Idle = e.required() && s.unused(e.Name)
	}
	return s
}

// unused reports whether an extension has answered for some attachments, and for all of them without hooks.
func (s Status) unused(name string) (answered bool) {
	for _, a := range s.Attachments {
		for _, u := range a.Extensions {
			if u.Name == name && u.State != Unused {
				return false
			}
			answered = answered || u.Name == name
		}
	}
	return answered
}

// List reads hook points, hooks and counters from the kernel, as [attach.List] does. It does not need [Host.Run].
func (h *Host) List() ([]attach.Status, error) { return attach.List(h.path(attachmentsDir)) }

// faults returns the reasons for Waiting or Degraded.
func (s AttachmentStatus) faults() error {
	if s.Err != nil && s.State != Degraded {
		return s.Err
	}
	return errors.Join(s.Err, s.extensionFaults())
}

func (s AttachmentStatus) extensionFaults() error {
	var errs []error
	for _, u := range s.Extensions {
		errs = append(errs, u.Err)
	}
	return errors.Join(errs...)
}

// String returns a line for each extension, attachment and failure.
func (s Status) String() string {
	var b strings.Builder
	end := func(err error) {
		if err != nil {
			b.WriteString(strings.ReplaceAll("\n"+err.Error(), "\n", "\n  "))
		}
		b.WriteString("\n")
	}

	if s.Err != nil {
		b.WriteString("host")
		end(s.Err)
	}

	for _, e := range s.Extensions {
		fmt.Fprintf(&b, "extension %s: %s, version %q", e.Name, e.Policy, e.Serving)
		if e.Idle {
			b.WriteString(", without any hook")
		}
		end(e.Err)
	}

	for _, a := range s.Attachments {
		fmt.Fprintf(&b, "attachment %s: %s", a.Name, a.State)
		for _, u := range a.Extensions {
			fmt.Fprintf(&b, ", %s %s", u.Name, u.State)
		}
		end(a.faults())
	}
	return b.String()
}
