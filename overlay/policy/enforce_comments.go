package policy

import (
	"fmt"
	"net/netip"
	"strings"
)

// comments returns a comment for each isolated address, with its pod and the policies that apply to it.
func (x *index) comments() (all [directions]map[netip.Addr]string) {
	for d := range directions {
		all[d] = make(map[netip.Addr]string, len(x.rules.isolated[d]))
		for a := range x.rules.isolated[d] {
			pod := x.endpointAt(a)
			pod.at = a
			name := printable(pod.Namespace+"/"+pod.Name, 64) + ": "
			all[d][a] = name + listOf(evaluation{index: x, direction: d, pod: pod}.policyNames(), longestComment-len(name))
		}
	}
	return all
}

const longestComment = 127

// addComments adds the sets that only serve the reader of the table. A comment cannot change without its element,
// and a packet might miss that during the commit, so the sets of the rules do not have any.
func (l layout) addComments(f family) {
	for d := range directions {
		set := l.Sets[f.isolated(d)]
		set.Comments = make(map[string]string, len(set.Keys))
		for _, k := range set.Keys {
			set.Comments[k.Bytes] = l.rules.comments[d][addressIn(k)]
		}
		l.Sets["policies_"+d.String()+f.suffix] = set
	}
}

// listOf joins the names that fit into so many bytes, and counts the others.
func listOf(names []string, most int) string {
	for n := min(len(names), most/3); ; n-- {
		text := strings.Join(names[:n], ", ")
		if n < len(names) {
			text += fmt.Sprintf(" and %d more", len(names)-n)
		}
		if len(text) <= most || n <= 1 {
			return printable(text, most)
		}
	}
}

// printable returns a name for a comment, with at most so many bytes. nft(8) does not escape comments, so a quote in
// one would end it in a saved ruleset.
func printable(name string, most int) string {
	name = strings.Map(func(r rune) rune {
		if r < ' ' || r > '~' || strings.ContainsRune(`"\$`, r) {
			return '?'
		}
		return r
	}, name)
	if len(name) > most {
		return name[:most-3] + "..."
	}
	return name
}
