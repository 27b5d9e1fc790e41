package cni

import (
	"cmp"
	"encoding/json"
	"fmt"
	"log/slog"
	"slices"
)

// SupportedVersions returns the versions of the specification that this package
// supports, the lowest first.
func SupportedVersions() []string {
	return []string{"0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"}
}

func newestVersion() string {
	versions := SupportedVersions()
	return versions[len(versions)-1]
}

// sortVersions returns the versions with the lowest first.
func sortVersions(versions []string) []string {
	all := SupportedVersions()
	return slices.SortedFunc(slices.Values(versions), func(a, b string) int {
		return slices.Index(all, a) - slices.Index(all, b)
	})
}

// perFamily reports whether results of the version have ip4 and ip6 objects
// instead of lists.
func perFamily(version string) bool { return version == "0.1.0" || version == "0.2.0" }

// orOldest returns the version of a document; the oldest version if the document has
// none.
func orOldest(version string) string { return cmp.Or(version, "0.1.0") }

// atLeast compares versions of SupportedVersions.
func atLeast(version, minimum string) bool {
	all := SupportedVersions()
	return slices.Index(all, version) >= slices.Index(all, minimum)
}

// checkVersion returns an error if a plugin with the given versions cannot serve the
// command for a configuration of the given version. DEL is served for every version: an
// attachment must not outlive the plugin that could remove it. If the version does not
// have the command, a fix is logged.
func checkVersion(command Command, version string, versions []string, log *slog.Logger) error {
	if command == CommandDel {
		return nil
	}

	if !hasCommand(version, command) {
		log.Error("cniVersion is too low for the command", "cniVersion", version, "needed",
			firstVersionOf(command)+" or later")
		// This is skel's exact message, which callers match on.
		return Errorf(CodeIncompatibleVersion, "config version does not allow %s", command)
	}

	if !slices.Contains(versions, version) {
		return Errorf(CodeIncompatibleVersion, "cniVersion=%q is not supported; use one of %v", version, versions)
	}
	return nil
}

// hasCommand reports whether a version of the specification has the command. It returns
// true for an unknown version.
func hasCommand(version string, command Command) bool {
	return !slices.Contains(SupportedVersions(), version) || atLeast(version, firstVersionOf(command))
}

// firstVersionOf returns the version that introduced a command; all versions have ADD
// and DEL.
func firstVersionOf(command Command) string {
	return orOldest(map[Command]string{CommandCheck: "0.4.0", CommandStatus: "1.1.0", CommandGC: "1.1.0"}[command])
}

// versionDocument returns the answer to VERSION: the version of the request and the
// supported versions.
func versionDocument(config []byte, versions []string) ([]byte, error) {
	version := versions[len(versions)-1]
	if len(config) > 0 {
		f, err := readFields("", config)
		if err == nil {
			version = cmp.Or(f.text("cniVersion"), version)
			err = f.err
		}
		if err != nil {
			return nil, Errorf(CodeDecode, "read request from standard input: %w", err)
		}
	}

	return json.Marshal(struct {
		CNIVersion        string   `json:"cniVersion"`
		SupportedVersions []string `json:"supportedVersions"`
	}{version, versions})
}

func readVersions(out []byte) (versions []string, _ error) {
	f, err := readFields("", out)
	if err == nil {
		f.take("supportedVersions", &versions, "a list of strings")
		err = f.err
	}
	if err != nil {
		return nil, fmt.Errorf("read the answer to VERSION: %w", err)
	}
	return versions, nil
}
