package extensions

import (
	"context"
	"log/slog"
	"regexp"

	"github.com/cnikit/cnikit/datapath/extension"
)

// An adviser replaces the advice of the packages below datapath, which names fields in Go, by advice for the operator
// of an agent.
type adviser []struct {
	forProgrammers *regexp.Regexp
	forOperators   string
}

func newAdviser(source string) (a adviser) {
	add := func(pattern, advice string) {
		a = append(a, adviser{{regexp.MustCompile(pattern), advice}}...)
	}
	const omit = "or remove the place from -extension-points"
	add(`use another place, or set Takeover to (\d+) to replace that program`,
		"detach the program $1 with the tool that attached it, "+omit)
	add(`set another Priority`, "delete it with tc, "+omit)
	add(`replace it by clsact, or use TCX`, "delete it with tc, upgrade to Linux 6.6, "+omit)
	add(`field Path is not in a cgroup2 file system`, "-extension-cgroup is not in a cgroup2 file system")
	add(`call from there, or attach it with NetNS`, "give the agent of each network namespace its own -bpf-dir")
	add(`join programs as hooks of one entrypoint`, "detach programs of other tools, "+omit)
	add(`raise the host's limit for map memory`, "raise -extension-map-mib")
	add(`name it in Server.Migrate to convert or discard its data`,
		"run the version of the extension that made the map, or one that converts it")
	add(`grant the map in the registration`, "the entrypoints of the agent do not have maps")
	if source == sourceDirectory {
		add(`allow Link in the registration`, "run the agent with -extension-link")
		add(`allow this UID, or change its user`, "run it as root, or as the user of the agent")
	} else {
		add(`allow Link in the registration`, "set spec.link in its DatapathExtension")
		add(`allow this UID, or change its user`, "set spec.uid in its DatapathExtension, or change its user")
	}
	return a
}

func (a adviser) text(text string) string {
	for _, advice := range a {
		text = advice.forProgrammers.ReplaceAllString(text, advice.forOperators)
	}
	return text
}

// error returns an error that matches the same targets.
func (a adviser) error(err error) error {
	if err == nil {
		return nil
	}
	if text := a.text(err.Error()); text != err.Error() {
		return &advised{text, err}
	}
	return err
}

type advised struct {
	text  string
	cause error
}

func (e *advised) Error() string { return e.text }
func (e *advised) Unwrap() error { return e.cause }

// health changes the errors of extensions, which a source may publish.
func (a adviser) health(all []extension.Health) {
	for i, e := range all {
		all[i].Err, all[i].LastError = a.error(e.Err), a.error(e.LastError)
	}
}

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
