package attach

import "fmt"

// Any program in a TCX or netkit list can end the run. So neither a replacement nor a rollback may put an attached
// program behind a foreign program other than its anchor.

// keepsPosition reports whether a program that g replaces stays where it is. It moves only if its anchor is on the
// wrong side. An exit handler does not move forward, where it could overtake its entrypoint.
func (p *place) keepsPosition(g *Generation, l list, entries []entry) (bool, error) {
	backward := l.after != "" && l.after != "*"
	if !backward && (l.before == "" || g.rank(p.record) == rankHandler) {
		return true, nil
	}

	present := indexOf(entries, p.running)
	wanted, err := l.index(entries)
	switch {
	case err != nil:
		return true, except(err, errNoAnchor)
	case !backward:
		return present <= wanted, nil
	case present >= wanted-1:
		return true, nil
	}

	passed, err := lookUp(entries[present:wanted], neighborOf)
	for _, n := range passed {
		if !n.is(l.after) && !p.attachment.hasProgram(n.ID) {
			return true, fmt.Errorf("the anchor now comes after %q, which could keep %q from running: "+
				"attach that program again after the anchor, or remove the point first", n.Name, p.program)
		}
	}
	return false, err
}

// notePosition records the programs ahead of a place that a replaced generation is about to release.
func (p *place) notePosition(g *Generation, s site) error {
	if _, isList := s.(list); !isList || p.owner() != g {
		return nil
	}

	entries, err := s.entries()
	if err != nil {
		return err
	}

	end := indexOf(entries, p.running) + 1
	for key, r := range g.records { // the activation may have moved the entrypoint of an exit handler
		if active := p.attachment.find(Active); active.has(key) && g.manifest.Programs[r.program].Handler == p.program {
			end = max(end, indexOf(entries, active.programID(key))+1)
		}
	}

	noted := &record{key: p.key, point: p.point, program: p.program}
	for _, e := range entries[:end] {
		// A link outlasts the replacement of its program, but g's own programs get new links in a rollback.
		if e.link == 0 || g.manifest.programName(uint32(e.program)) != "" {
			noted.ahead = append(noted.ahead, e.programMark())
		} else {
			noted.ahead = append(noted.ahead, e.linkMark())
		}
	}
	return g.writeRecord(noted)
}
