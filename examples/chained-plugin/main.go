// Command chained-plugin is a chained CNI plugin with state. It changes settings (sysctls) of an
// interface that an earlier plugin made, and restores the old values on DEL:
//
//	{"type": "chained-plugin", "settings": {"ipv4/conf/rp_filter": "2", "ipv6/conf/accept_ra": "0"}}
//
// Package cni/state keeps the old values of each attachment; see state.go.
package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
)

func main() { cni.Main(plugin().Handler()) }

func plugin() cni.Plugin[config] {
	return cni.Plugin[config]{
		Type: "chained-plugin", About: "CNI plugin that changes settings of the interface that another plugin created",
		Add: add, Del: del, Check: check, Status: status, GC: gc,
	}
}

// request is the argument of the plugin's functions.
type request = cni.Request[config]

// config is the plugin's entry in the network configuration.
type config struct {
	Settings map[string]string `json:"settings"` // key: family, table and name, without the interface
	StateDir string            `json:"stateDir"` // default: a directory under /run
}

// Validate runs before ADD, CHECK and STATUS.
func (c config) Validate() error {
	if len(c.Settings) == 0 {
		return &cni.FieldError{
			Key: "settings", Value: c.Settings, Reason: "is empty", Fix: "add a setting, or remove the plugin",
		}
	}

	for _, setting := range slices.Sorted(maps.Keys(c.Settings)) {
		if err := netif.CheckSetting(setting); err != nil {
			return &cni.FieldError{Key: "settings", Value: setting, Reason: err.Error()}
		}
	}

	if c.StateDir != "" && !filepath.IsAbs(c.StateDir) {
		return &cni.FieldError{
			Key: "stateDir", Value: c.StateDir, Reason: "is not absolute", Fix: "omit it, or use a directory under /run",
		}
	}
	return nil
}

// add returns the result of the earlier plugins unchanged, because results do not contain settings.
func add(ctx context.Context, r *request) (*cni.Result, error) {
	result, err := r.RequirePrevResult()
	if err != nil {
		return nil, err
	}

	pod, err := netif.Open(r.NetNS.Path)
	if err != nil {
		return nil, err
	}
	defer pod.Close()

	if err := saveSettings(ctx, pod, r); err != nil {
		return nil, err
	}

	for setting, value := range r.Config.Settings {
		if _, err := pod.Named(r.IfName).SetSetting(setting, value); err != nil {
			return nil, &cni.FieldError{Key: "settings." + setting, Value: value, Reason: "cannot be set: " + err.Error()}
		}
	}

	if err := check(ctx, r); err != nil { // the kernel rounds some values
		return nil, err
	}
	return result, nil
}

// check compares the settings with the configuration.
func check(_ context.Context, r *request) error {
	if _, err := r.RequirePrevResult(); err != nil {
		return err
	}

	pod, err := netif.Open(r.NetNS.Path)
	if err != nil {
		return err
	}
	defer pod.Close()

	var errs []error
	for _, setting := range slices.Sorted(maps.Keys(r.Config.Settings)) {
		wanted := r.Config.Settings[setting]
		value, err := pod.Named(r.IfName).Setting(setting)
		if err == nil && value != wanted {
			err = fmt.Errorf("%s of %s is %q, not %q", setting, r.IfName, value, wanted)
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}
