package reconcile

// A Finding is a fault that a program has noticed and does not repair, such as a foreign route that captures pod
// traffic. Programs and tests should rely on Code and Subject, because the wording may change in any release.
//
// A Finding is also an error, so a function that returns errors can pass it on; [errors.As] recovers it.
type Finding struct {
	Level   Level  `json:"level"`             // default: Warning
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

// A Level is the effect of a [Finding]. A node agent treats any other value than these four as a warning.
type Level string

const (
	// Warning is a fault that may cost traffic. It is the zero value, and fails the agent's check command.
	Warning Level = ""
	// Advisory is a fault that costs no traffic.
	Advisory Level = "advisory"
	// Note is a state that is not a fault, such as a mode that the operator chose.
	Note Level = "note"
	// Blocker stops a rollout at this node, but leaves the Node ready. That is normal while an agent starts, so it
	// raises no alert; if the cause is a fault, report a Warning too.
	Blocker Level = "blocker"
)

// String returns the name of the level, such as "warning".
func (l Level) String() string {
	if l == Warning {
		return "warning"
	}
	return string(l)
}

// MarshalText implements [encoding.TextMarshaler].
func (l Level) MarshalText() ([]byte, error) { return []byte(l.String()), nil }

// UnmarshalText implements [encoding.TextUnmarshaler]. It accepts any name, because a later release may add levels.
func (l *Level) UnmarshalText(name []byte) error {
	*l = Level(name)
	if string(name) == Warning.String() {
		*l = Warning
	}
	return nil
}
