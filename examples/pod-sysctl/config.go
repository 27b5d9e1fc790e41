package main

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
)

// config has the keys of -config in the manifest.
type config struct {
	Sysctls map[string]string `json:"sysctls"`
}

// Validate also runs in the installer, so a configuration that it rejects never reaches a pod.
func (c config) Validate() error {
	if len(c.Sysctls) == 0 {
		return &cni.FieldError{Key: "sysctls", Reason: "is missing or empty", Fix: "name at least one"}
	}

	for key, value := range c.Sysctls {
		if !strings.HasPrefix(key, "net.") {
			return &cni.FieldError{Key: "sysctls", Value: key, Reason: "is not a network sysctl", Fix: `start it with "net."`}
		}
		if strings.TrimSpace(value) == "" {
			return &cni.FieldError{Key: "sysctls." + key, Value: value, Reason: "is empty", Fix: "give it a value"}
		}
	}
	return nil
}

// namespace is the part of netif.Namespace that the plugin uses. Tests without root replace it.
type namespace interface {
	Sysctl(key string) (string, error)
	SetSysctl(key, value string) (changed bool, err error)
}

// apply sets the sysctls in a fixed order, because some affect others.
func (c config) apply(pod namespace) error {
	for _, key := range slices.Sorted(maps.Keys(c.Sysctls)) {
		if _, err := pod.SetSysctl(key, c.Sysctls[key]); err != nil {
			return fmt.Errorf("set %s to %q: %w", key, c.Sysctls[key], err)
		}
	}
	return nil
}

// verify fails if a sysctl differs from the configuration.
func (c config) verify(pod namespace) error {
	for key, want := range c.Sysctls {
		got, err := pod.Sysctl(key)
		if err != nil {
			return err
		}
		if !slices.Equal(strings.Fields(got), strings.Fields(want)) {
			return fmt.Errorf("%s is %q, not %q", key, got, want)
		}
	}
	return nil
}
