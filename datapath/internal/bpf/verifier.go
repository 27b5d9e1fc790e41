package bpf

import (
	"errors"
	"slices"
	"strings"

	"github.com/cilium/ebpf"
)

// TrimLog returns a verifier log whose last line is the reason for the rejection, and whose last instruction is the
// rejected one. It strips the statistics and the report.
func TrimLog(log []string) []string {
	if i := slices.IndexFunc(log, startsReport); i >= 0 {
		log = log[:i]
	}

	return slices.DeleteFunc(slices.Clone(log), func(line string) bool {
		return line == "" || strings.HasPrefix(line, "processed ") || strings.HasPrefix(line, "verification time ") ||
			strings.HasPrefix(line, "stack depth ")
	})
}

// startsReport matches the first line of the report that Linux 7.3 appends to a verifier log. The report explains the
// rejection at length, and lists earlier instructions that led to it.
func startsReport(line string) bool { return strings.HasPrefix(line, "Verification failed: ") }

// WithReason makes a loader error name the verifier's reason. cilium/ebpf quotes the end of the log, which is an empty
// line if the log has a report. The wrapped [ebpf.VerifierError] keeps the whole log.
func WithReason(err error) error {
	var refused *ebpf.VerifierError
	if !errors.As(err, &refused) || !slices.ContainsFunc(refused.Log, startsReport) {
		return err
	}

	trimmed := *refused
	trimmed.Log = TrimLog(refused.Log)
	return &rewordedError{text: strings.Replace(err.Error(), refused.Error(), trimmed.Error(), 1), cause: err}
}

type rewordedError struct {
	text  string
	cause error
}

func (e *rewordedError) Error() string { return e.text }
func (e *rewordedError) Unwrap() error { return e.cause }
