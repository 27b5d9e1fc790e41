//go:build !linux

package nat

import "github.com/cnikit/cnikit/internal/kernel/nft"

// Overlay cannot exist on this platform; see the Linux documentation.
type Overlay struct{ Masquerade }

// OpenOverlay is not supported on this platform.
func OpenOverlay(OverlayConfig) (*Overlay, error) { return nil, errUnsupported }

// Members is not supported on this platform.
func (o *Overlay) Members() (map[Member]struct{}, error) { return nil, errUnsupported }

// Change is not supported on this platform.
func (o *Overlay) Change([]Member, bool) error { return errUnsupported }

// HasMembers is not supported on this platform.
func (o *Overlay) HasMembers(Group) (bool, error) { return false, errUnsupported }

// Uplinks is not supported on this platform.
func (o *Overlay) Uplinks() ([]string, error) { return nil, errUnsupported }

// SetUplinks is not supported on this platform.
func (o *Overlay) SetUplinks([]string) error { return errUnsupported }

// HasRules is not supported on this platform.
func (o *Overlay) HasRules() (bool, error) { return false, errUnsupported }

// WriteRules is not supported on this platform.
func (o *Overlay) WriteRules() error { return errUnsupported }

// Remove is not supported on this platform.
func (o *Overlay) Remove() error { return errUnsupported }

// Drops is not supported on this platform.
func (o *Overlay) Drops() (OverlayDrops, error) { return OverlayDrops{}, errUnsupported }

// LacksFIB is true on this platform.
func LacksFIB() bool { return true }

// HasHostPorts is false on this platform.
func HasHostPorts() bool { return false }

// OverlayWriter cannot exist on this platform.
type OverlayWriter struct{ Overlay }

// Watcher is not supported on this platform.
func (w *OverlayWriter) Watcher() (*nft.Watcher, error) { return nil, errUnsupported }

// OpenOverlayWriter is not supported on this platform.
func OpenOverlayWriter(OverlayConfig) (*OverlayWriter, error) { return nil, errUnsupported }
