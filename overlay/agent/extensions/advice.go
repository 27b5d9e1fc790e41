package extensions

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"

	"github.com/cnikit/cnikit/internal/advice"
)

// An adviser replaces the advice of the packages below datapath, which names fields in Go, by advice for the operator
// of an agent. It maps each hint to its replacement.
type adviser map[error]string

const omitPlace = "or remove the place from -extension-points"

func newAdviser(source string) adviser {
	a := adviser{
		advice.CgroupPath:    "-extension-cgroup is not in a cgroup2 file system",
		advice.JoinPrograms:  "detach programs of other tools, " + omitPlace,
		advice.ReplaceQdisc:  "delete it with tc, upgrade to Linux 6.6, " + omitPlace,
		advice.SetNetNS:      "give the agent of each network namespace its own -bpf-dir",
		advice.SetPriority:   "delete it with tc, " + omitPlace,
		advice.AllowLink:     "set spec.link in its DatapathExtension",
		advice.AllowUID:      "set spec.uid in its DatapathExtension, or change its user",
		advice.GrantMap:      "the entrypoints of the agent do not have maps",
		advice.MigrateMap:    "run the version of the extension that made the map, or one that converts it",
		advice.RaiseMapLimit: "raise -extension-map-mib",
	}
	if source == sourceDirectory {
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

// error returns an error that matches the same targets.
func (a adviser) error(err error) error {
	found := advice.In(err)
	if len(found) == 0 {
		return err
	}
	text := err.Error()
	for _, original := range found {
		text = strings.ReplaceAll(text, original.Error(), a.replacement(original))
	}
	return &advised{text, err}
}

type advised struct {
	text  string
	cause error
}

func (e *advised) Error() string { return e.text }
func (e *advised) Unwrap() error { return e.cause }

// advisedLog is the log for the host of extensions.
type advisedLog struct {
	slog.Handler
	adviser adviser
}

// Handle implements [slog.Handler].
func (l advisedLog) Handle(ctx context.Context, r slog.Record) error {
	changed := slog.NewRecord(r.Time, r.Level, r.Message, r.PC)
	for attr := range r.Attrs {
		if err, ok := attr.Value.Any().(error); ok {
			attr.Value = slog.AnyValue(l.adviser.error(err))
		}
		changed.AddAttrs(attr)
	}
	return l.Handler.Handle(ctx, changed)
}
