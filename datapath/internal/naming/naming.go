// Package naming makes the names that the functions and maps of hooks get in a built collection, and that attachments
// get in bpffs. The names are stored with pinned generations, so they must not change.
package naming

import (
	"fmt"
	"hash/fnv"
	"net/url"
	"slices"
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

// SameMap reports whether two keys of an instrumented collection can name one map: their names are equal, and so are
// their owners, if both have one. A key has an owner if it is "owner/name", or begins with a [Prefix].
func SameMap(a, b string) bool {
	ownerA, nameA := cutOwner(a)
	ownerB, nameB := cutOwner(b)
	return nameA == nameB && (ownerA == ownerB || ownerA == "" || ownerB == "")
}

// cutOwner returns the owner in the form of [Unambiguous], or "".
func cutOwner(key string) (owner, name string) {
	if owner, name, found := strings.Cut(key, "/"); found {
		return Unambiguous(owner), name
	}
	if parts := strings.SplitN(key, "__", 4); len(parts) == 4 && strings.HasPrefix(key, Reserved) {
		return parts[1], parts[3]
	}
	return "", key
}

// Masks returns the keys of the two maps with an entrypoint's masks, and the digest in them. The hooks are sorted, and
// have the form "owner/name".
func Masks(entrypoint string, hooks []string) (low, high, digest string) {
	digest = Digest(fmt.Sprintf("%q %q", entrypoint, hooks))
	low = Reserved + "masks_" + Unambiguous(entrypoint) + "__" + digest
	return low, low + "_high", digest
}

// MaxMaskBits is the size of a mask.
const MaxMaskBits = 64

// MaskBits returns the names of a mask's bits: the sorted hooks, their owners, and as many of the former names as fit.
// A bit is clear if the interface has selected the name. Programs read only the bits of the hooks; the others tell a
// later set of hooks what to run.
func MaskBits(hooks, former []string) []string {
	names := slices.Clone(hooks)
	add := func(name string) {
		if len(names) < MaxMaskBits && !slices.Contains(names, name) {
			names = append(names, name)
		}
	}

	for _, id := range hooks {
		add(Owner(id))
	}
	for _, name := range former {
		add(name)
	}
	return names
}

// Owner returns the owner of "owner/name" or "owner".
func Owner(id string) string {
	owner, _, _ := strings.Cut(id, "/")
	return owner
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
