package netif

import (
	"errors"
	"fmt"
	"strings"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// Setting returns the value of a sysctl of one interface, such as "ipv4/conf/rp_filter" (see
// Documentation/networking/ip-sysctl.rst). White space between the words of a value is a single
// blank. The error matches [ErrNotFound] when the interface does not exist, and
// [errors.ErrUnsupported] when the kernel does not have the setting.
func (i Interface) Setting(setting string) (string, error) {
	_, key, err := i.settingKey(setting)
	if err != nil {
		return "", fmt.Errorf("read setting: %w", err)
	}
	value, err := i.in.conn.Sysctl(key)
	return value, i.explainSetting(err)
}

// SetSetting sets a setting of one interface, and reports whether its value changed. It returns
// the same errors as [Interface.Setting], and the kernel's error for a value that it refuses.
func (i Interface) SetSetting(setting, value string) (changed bool, err error) {
	link, key, err := i.settingKey(setting)
	if err != nil {
		return false, fmt.Errorf("write setting: %w", err)
	}

	changed, err = i.in.setSysctl(key, value, func(n *Namespace, old string) error {
		_, err := n.On(link).SetSetting(setting, old)
		return err
	})
	return changed, i.explainSetting(err)
}

// settingKey returns the sysctl key of a setting. It reads the interface again, because the key has its current name.
func (i Interface) settingKey(setting string) (link Link, key string, err error) {
	if err := i.in.checkOpen(); err != nil {
		return Link{}, "", err
	}
	if _, err := settingKey(i.Name(), setting); err != nil {
		return Link{}, "", err
	}

	if link, err = i.Link(); err != nil {
		return Link{}, "", err
	}
	key, err = settingKey(link.Name, setting)
	return link, key, err
}

// explainSetting distinguishes an absent interface from an absent setting.
func (i Interface) explainSetting(err error) error {
	if errors.Is(err, nl.ErrNotFound) {
		if _, err := i.Link(); err != nil {
			return err
		}
	}
	return explainSysctl(err)
}

// Sysctl returns the value of a sysctl of the namespace, with a single blank between its words. The key is
// "net.core.somaxconn" or "net/core/somaxconn"; as for sysctl(8), a name with a dot needs the slashes.
// Keys outside of net are refused, because they do not belong to a network namespace. The error matches
// [errors.ErrUnsupported] if the namespace does not have the key: some exist only in the initial namespace.
func (n *Namespace) Sysctl(key string) (string, error) {
	if err := n.checkOpen(); err != nil {
		return "", err
	}
	value, err := n.conn.Sysctl(withSlashes(key))
	return value, explainSysctl(err)
}

// SetSysctl sets a sysctl of the namespace, and reports whether its value changed. It returns the same
// errors as [Namespace.Sysctl], and the kernel's error for a value that it refuses. For forwarding on a
// node use [Namespace.EnableForwarding], which keeps the node's IPv6 routes.
func (n *Namespace) SetSysctl(key, value string) (changed bool, err error) {
	if err := n.checkOpen(); err != nil {
		return false, err
	}

	key = withSlashes(key)
	changed, err = n.setSysctl(key, value, func(n *Namespace, old string) error {
		if _, err := n.conn.SetSysctl(key, old); !errors.Is(err, nl.ErrNotFound) { // gone with its interface
			return err
		}
		return nil
	})
	return changed, explainSysctl(err)
}

// setSysctl writes a sysctl. If that changes it, a handle from WithUndo registers undo with the old value.
func (n *Namespace) setSysctl(key, value string, undo func(n *Namespace, old string) error) (changed bool, err error) {
	var old string
	if n.undo != nil {
		if old, err = n.conn.Sysctl(key); err != nil {
			return false, err
		}
	}

	if changed, err = n.conn.SetSysctl(key, value); changed {
		n.onUndo(key, func(n *Namespace) error { return undo(n, old) })
	}
	return changed, err
}

// withSlashes converts a key with dots, in which a slash stands for the dot in a name.
func withSlashes(key string) string {
	if strings.HasPrefix(key, "net.") {
		return strings.NewReplacer(".", "/", "/", ".").Replace(key)
	}
	return key
}

func explainSysctl(err error) error {
	if errors.Is(err, nl.ErrNotFound) {
		return fmt.Errorf("%w: the kernel has no such setting: %w", err, errors.ErrUnsupported)
	}
	return err
}
