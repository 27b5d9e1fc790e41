package names

import (
	"fmt"
	"slices"
	"strings"
	"unicode/utf8"
)

// NoNetNS is the CNI_NETNS of a test without a container. Nothing can be created below /dev/null, and the last part
// explains the error of a plugin that opens it.
const NoNetNS = "/dev/null/cnitest.Invoke-has-no-network-namespace"

// FakeAPI is the environment variable with which tests replace the Kubernetes API for a plugin. It names a directory
// with the files pod.json and namespace.json.
const FakeAPI = "CNITEST_FAKE_API"

// maxInterface is IFNAMSIZ without the terminating zero, in bytes.
const maxInterface = 15

// Interface checks the rule of the Linux kernel for the name of an interface (dev_valid_name).
// The rule counts and compares bytes: 0xa0 is white space, even inside a UTF-8 character such
// as "à", while "ü" and control characters are allowed. Interface also refuses names that are
// not UTF-8, although the kernel accepts them: a configuration or result in JSON cannot
// contain them.
func Interface(name string) string {
	switch {
	case name == "":
		return "is missing"
	case len(name) > maxInterface:
		return fmt.Sprintf("has %d bytes; an interface name has at most %d", len(name), maxInterface)
	case name == "." || name == "..":
		return "is not an interface name"
	case !utf8.ValidString(name):
		return "is not UTF-8"
	}

	for _, r := range name {
		if !slices.ContainsFunc([]byte(string(r)), isForbiddenByte) {
			continue
		}
		if r >= utf8.RuneSelf {
			return fmt.Sprintf("contains %q, which has a byte that the kernel treats as white space", r)
		}
		return fmt.Sprintf("contains %q", r)
	}
	return ""
}

func isForbiddenByte(c byte) bool {
	return c == '/' || c == ':' || c == 0 || c == ' ' || c == 0xa0 || ('\t' <= c && c <= '\r')
}

// NewInterface checks the rule for an interface that is to be created. In addition to
// [Interface], the kernel replaces '%' in a name by a number (dev_alloc_name), and refuses the
// names of the directories in net/ipv4/conf that stand for many interfaces
// (sysctl_dev_name_is_allowed).
func NewInterface(name string) string {
	switch {
	case strings.Contains(name, "%"):
		return "contains '%', which the kernel treats as a placeholder"
	case name == "all" || name == "default":
		return "is reserved: in sysctls it refers to many interfaces"
	}
	return Interface(name)
}

// Identifier checks the rule of the CNI specification for network names and container IDs:
// [a-zA-Z0-9][a-zA-Z0-9_.-]*. Such a name is a file name, neither hidden nor a path. The
// function does not use a regular expression, because compiling it would cost each plugin half
// a millisecond.
func Identifier(name string) string {
	for i, c := range name {
		switch {
		case 'a' <= c && c <= 'z', 'A' <= c && c <= 'Z', '0' <= c && c <= '9':
		case i == 0 && c < utf8.RuneSelf:
			return "must start with a letter or digit"
		case c == utf8.RuneError && !utf8.ValidString(name):
			return "is not UTF-8"
		case c >= utf8.RuneSelf:
			return fmt.Sprintf("contains %q; ASCII letters, digits, '_', '.' and '-' are allowed", c)
		case c != '_' && c != '.' && c != '-':
			return fmt.Sprintf("contains %q; letters, digits, '_', '.' and '-' are allowed", c)
		}
	}

	if name == "" {
		return "is missing"
	}
	return ""
}

// Plugin checks the rule for the type of a plugin, which is a file name in a search path: a
// type with a directory would run a program outside the search path.
func Plugin(name string) string {
	switch {
	case name == "":
		return "is missing"
	case name == "." || name == "..", strings.ContainsAny(name, "/\\\x00"):
		return "is not the name of an executable; path characters are not allowed"
	}
	return ""
}
