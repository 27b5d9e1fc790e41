package pair

import (
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"reflect"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/ordered"
)

const (
	minMTU = 68 // bytes; RFC 791
	maxMTU = 65535
)

// CheckMTU refuses an MTU that is invalid for every pair, with fix as the advice. It accepts 0,
// which stands for the default.
func CheckMTU(mtu int, fix string) error {
	if mtu != 0 && (mtu < minMTU || mtu > maxMTU) {
		return &cni.FieldError{
			Key: "mtu", Value: mtu, Reason: fmt.Sprintf("is not within %d to %d bytes", minMTU, maxMTU), Fix: fix,
		}
	}
	return nil
}

const netkit = "netkit" // value of the key "link"

// CheckLink reports an unknown kind of pair.
func CheckLink(kind string) error {
	if slices.Contains([]string{"", "veth", netkit}, kind) {
		return nil
	}
	return &cni.FieldError{Key: "link", Value: kind, Reason: "is not a supported link type", Fix: `use "veth" or "netkit"`}
}

// explainLink names the key "link" if the kernel lacks its kind.
func (c Config) explainLink(err error) error {
	if c.Link == netkit && errors.Is(err, errors.ErrUnsupported) {
		return &cni.FieldError{
			Key: "link", Value: c.Link, Reason: err.Error(), Fix: "omit it for veth, or use another kernel",
		}
	}
	return err
}

// CheckBackend reports a value of ipMasqBackend that the reference plugins do not
// support.
func CheckBackend(backend string) error {
	if slices.Contains([]string{"", "iptables", "nftables"}, backend) {
		return nil
	}
	return &cni.FieldError{
		Key: "ipMasqBackend", Value: backend, Reason: "is not a supported backend",
		Fix: "omit it: the plugin always uses nftables",
	}
}

// WarnTypos logs unknown keys that are similar to a key of the configuration type C.
func WarnTypos[C any](log *slog.Logger, config json.RawMessage) {
	members, _ := ordered.Parse(config) // decoded before
	known := []string{"cniVersion", "cniVersions", "name", "type", "args", "capabilities", "runtimeConfig", "prevResult"}
	for _, field := range reflect.VisibleFields(reflect.TypeFor[C]()) {
		if tag := field.Tag.Get("json"); tag != "" {
			known = append(known, tag)
		}
	}

	for _, key := range slices.Sorted(maps.Keys(members.Map())) {
		if slices.ContainsFunc(known, func(k string) bool { return strings.EqualFold(k, key) }) {
			continue
		}
		if i := slices.IndexFunc(known, func(k string) bool { return oneEdit(k, key) }); i >= 0 {
			log.Warn("unknown configuration key is ignored", "key", key, "similar", known[i])
		}
	}
}

// oneEdit reports whether a becomes b by one added, removed, changed or swapped letter.
func oneEdit(a, b string) bool {
	if len(a) > len(b) {
		a, b = b, a
	}
	for a != "" && a[0] == b[0] {
		a, b = a[1:], b[1:]
	}

	if len(a) < len(b) {
		return a == b[1:]
	}

	if a == "" {
		return false // they are equal
	}
	changed := a[1:] == b[1:]
	swapped := len(a) > 1 && a[0] == b[1] && a[1] == b[0] && a[2:] == b[2:]
	return changed || swapped
}
