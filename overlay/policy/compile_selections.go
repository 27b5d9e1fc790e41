package policy

// longSelector is the number of comparisons from which it pays to remember the result of a selector.
const longSelector = 32

// selections remembers the results of the long selectors by which policies choose their own pods. The budget cannot
// limit these, because a policy must isolate its pods in any case. Without this cache, each change in any namespace
// would run them again for all local pods.
type selections struct {
	current, last map[selection]selected // of this classification, and of the one before
}

// A selection is a selector applied to labels. The selectors of the index never change, so their memory identifies
// them.
type selection struct {
	first  *Requirement
	length int
	labels Labels
}

type selected struct{ valid, matches bool }

// rotate forgets the results that have not been used since its last call.
func (c *selections) rotate() { c.last, c.current = c.current, nil }

// apply reports whether a selector is valid, and whether it matches the labels.
func (c *selections) apply(s Selector, l Labels) (valid, matches bool) {
	if !s.isLong() {
		return s.validate() == nil, s.Matches(l)
	}

	key := selection{&s[0], len(s), l}
	result, known := c.current[key]
	if !known {
		result, known = c.last[key]
	}
	if !known {
		result = selected{valid: s.validate() == nil, matches: s.Matches(l)}
	}

	if c.current == nil {
		c.current = map[selection]selected{}
	}
	c.current[key] = result
	return result.valid, result.matches
}

// isLong takes constant time, unlike [Selector.terms].
func (s Selector) isLong() bool { return len(s) >= longSelector || s.terms() >= longSelector }
