//go:build !linux

package cnitest

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"time"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/kernel/netns"
)

// Monitor needs Linux.
func (n *Namespace) Monitor() (*Monitor, error) {
	return nil, fmt.Errorf("monitor %s: %w", n.name, errors.ErrUnsupported)
}

// Changes needs Linux.
func (m *Monitor) Changes() ([]Change, error) {
	return nil, fmt.Errorf("read monitor of %s: %w", m.name, errors.ErrUnsupported)
}

// Close closes the resources of [Namespace.Monitor].
func (m *Monitor) Close() {}

func mayChangeNetwork() bool { return false }

func icmpSocket(netip.Addr, bool) (*os.File, error) {
	return nil, fmt.Errorf("open raw socket: %w", errors.ErrUnsupported)
}

func (n *Namespace) stopProcesses([]Process, time.Duration) error { return errors.ErrUnsupported }

func holders(uint64) []string { return nil }

func (n *Namespace) attachedState() (State, error) { return nil, errors.ErrUnsupported }

func (n *Namespace) linkSysctls(string) (map[string]string, error) { return nil, errors.ErrUnsupported }

func isPin(string) bool { return false }

func newMounts(*Namespace, func() error) (*netns.Mounts, error) { return nil, errors.ErrUnsupported }

func mountReadOnly([]string) error   { return errors.ErrUnsupported }
func mountSmallTmpfs([]string) error { return errors.ErrUnsupported }
func isNoSpace(error) bool           { return false }

func ownGroup(*exec.Cmd) {}

func removeTree(dir string) error { return os.RemoveAll(dir) }

func addMacvlan(_, _ *Namespace, _ *netlink.Veth) error { return errors.ErrUnsupported }
