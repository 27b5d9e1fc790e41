// Package advice has the URL with which messages link to the manual, and the parts of datapath's errors that tell a
// programmer which field or option to change.
//
// The operator of an agent cannot change Go code. So these parts are errors of their own, wrapped with %w, and the
// agent finds them by type and prints its flags instead.
package advice

import "fmt"

// RepoURL goes before the path of a page in a message, because the reader may have no clone. The programs in examples
// cannot import this package, so they repeat it as repoURL. Package archtest checks those copies and every link.
const RepoURL = "https://github.com/cnikit/cnikit/blob/main/"

// Uninstalled ends the error of an ADD that finds no agent. A conflist that outlives its agents keeps the runtime from
// using the next network.
const Uninstalled = "if it was uninstalled, reinstall it or remove its network (with cnikit's chart: uninstall=true, " +
	"see " + RepoURL + "docs/run/upgrade.md#uninstall)"

// A Hint is advice with a fixed text.
type Hint string

func (h Hint) Error() string { return string(h) }

// The hints of package attach.
const (
	CgroupPath    Hint = "field Path is not in a cgroup2 file system"
	JoinPrograms  Hint = "combine the programs as hooks of one entrypoint"
	ReplaceQdisc  Hint = "replace it with clsact, or use TCX"
	SetNetNS      Hint = "call from that namespace, or set NetNS to it"
	SetPriority   Hint = "set another Priority"
	MigrateOnLoad Hint = "list it in LoadOptions.Migrate, or in Fresh to start with a new map"
)

// The hints of package extension.
const (
	AllowLink     Hint = "allow Link in the registration"
	AllowUID      Hint = "allow this UID, or change its user"
	GrantMap      Hint = "grant the map in the registration"
	MigrateMap    Hint = "list it in Server.Migrate to convert or discard its data"
	RaiseMapLimit Hint = "raise the host's limit for map memory"
)

// Takeover is the advice for a hook point that the foreign program with this ID occupies.
type Takeover uint32

func (id Takeover) Error() string {
	return fmt.Sprintf("use another hook point, or set Takeover to %d to replace that program", uint32(id))
}

// In returns all advice in the tree of an error. [errors.As] would stop at the first.
func In(err error) (found []error) {
	switch e := any(err).(type) {
	case Hint, Takeover:
		return []error{err}
	case interface{ Unwrap() error }:
		return In(e.Unwrap())
	case interface{ Unwrap() []error }:
		for _, part := range e.Unwrap() {
			found = append(found, In(part)...)
		}
	}
	return found
}
