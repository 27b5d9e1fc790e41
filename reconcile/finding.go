package reconcile

// A Finding is a fault that a program has noticed and does not repair, such as a foreign route that takes the packets
// of pods. Code that decides, and tests, use Code and Subject; the wording may change in any release.
//
// A Finding is also an error, so a function that returns errors can pass it on; [errors.As] recovers it.
type Finding struct {
	Code    string `json:"code"`              // the kind of fault, such as "conflicting-route"; it never changes
	Subject string `json:"subject,omitempty"` // the link, prefix, file, pod or other object concerned
	Message string `json:"message"`           // what is wrong, in one line that also names the subject
	Fix     string `json:"fix,omitempty"`     // what an operator can do about it
}

// Error returns the message and the fix in one line.
func (f Finding) Error() string {
	if f.Fix == "" {
		return f.Message
	}
	return f.Message + "; " + f.Fix
}

// Findings is a list of findings.
type Findings []Finding

// Strings returns the text of each finding, or nil for an empty list.
func (all Findings) Strings() []string {
	var lines []string
	for _, f := range all {
		lines = append(lines, f.Error())
	}
	return lines
}
