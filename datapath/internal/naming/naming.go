// Package naming makes the names that the functions and maps of hooks get in a built collection, and that attachments
// get in bpffs. The names are stored with pinned generations, so they must not change.
package naming

import (
	"fmt"
	"hash/fnv"
	"net/url"
	"strconv"
	"strings"
)

// Reserved is the prefix of the names of generated functions, and of the functions, maps and variables of hooks.
const Reserved = "dp_"

// Prefix returns the prefix for the maps and variables of a hook's collection.
func Prefix(entrypoint, owner, hook string) string {
	return Reserved + Unambiguous(entrypoint) + "__" + Unambiguous(owner) + "__" + Unambiguous(hook) + "__"
}

// Origin is the key of metadata that the linker adds to loads of maps and of function pointers. Its value is the
// [Prefix] of the collection that the instruction comes from.
type Origin struct{}

// Map returns a map's name in the built collection. A data section gets a suffix instead of the prefix, because the
// loader recognizes it by the start of its name.
func Map(prefix, name string) string {
	if strings.HasPrefix(name, ".") {
		return name + "." + strings.TrimRight(prefix, "_")
	}
	return prefix + name
}

// CutMap is the inverse of [Map].
func CutMap(prefix, built string) (name string, found bool) {
	if strings.HasPrefix(built, ".") {
		return strings.CutSuffix(built, "."+strings.TrimRight(prefix, "_"))
	}
	return strings.CutPrefix(built, prefix)
}

// File returns the name of an attachment's directory, without dots, which bpffs refuses. A Kubernetes name does not
// get longer.
func File(name string) string { return strings.ReplaceAll(url.QueryEscape(name), ".", ":") }

// FromFile is the inverse of [File].
func FromFile(file string) (string, error) {
	return url.QueryUnescape(strings.ReplaceAll(file, ":", "."))
}

// MaxKernel is BPF_OBJ_NAME_LEN without the terminating NUL.
const MaxKernel = 15

// Kernel returns the part of the name of a map or program that the kernel keeps.
func Kernel(name string) string { return name[:min(len(name), MaxKernel)] }

// Identifier replaces the characters that the kernel does not allow in the name of a function.
func Identifier(name string) string {
	return strings.Map(func(r rune) rune {
		digit := r >= '0' && r <= '9'
		letter := (r >= 'a' && r <= 'z') || (r >= 'A' && r <= 'Z')
		if digit || letter || r == '_' {
			return r
		}
		return '_'
	}, name)
}

// Unambiguous returns a part of an identifier. Two underscores separate the parts, so a name that could be mistaken
// for several gets its digest appended.
func Unambiguous(name string) string {
	id := Identifier(name)
	if id == name && name != "" && !strings.Contains("_"+name+"_", "__") {
		return name
	}
	return strings.Trim(strings.ReplaceAll(id, "__", "_"), "_") + "_" + Digest(name)
}

// Digest returns a short hash. Two names have the same hash with a probability of one in a billion.
func Digest(name string) string {
	h := fnv.New64a()
	_, _ = h.Write([]byte(name))
	return fmt.Sprintf("%06s", strconv.FormatUint(h.Sum64()%(36*36*36*36*36*36), 36))
}
