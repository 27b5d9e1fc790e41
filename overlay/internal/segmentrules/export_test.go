package segmentrules

// ExpireFindings makes the next call of Findings read the firewall again.
func (r *Rules) ExpireFindings() { r.inspector.Expire() }
