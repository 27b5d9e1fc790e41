package firewall

// ListedAt returns the generation of the last dump of all chains.
func (f *Firewall) ListedAt() uint32 { return f.listed.generation }
