package overlaytest

import (
	"context"
	"net/netip"
	"slices"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
)

// A memory is a sound source whose steps a fault can replace.
type memory struct {
	lists   chan []overlay.Node
	first   func(sink overlay.Sink, list []overlay.Node)
	next    func(sink overlay.Sink, old, list []overlay.Node)
	end     func(ctx context.Context, sink overlay.Sink) error
	stopped <-chan struct{} // by the end of the test
}

func newMemory(e caseEnv) *memory {
	return &memory{
		lists: make(chan []overlay.Node, 100), stopped: e.Context().Done(),
		first: overlay.Sink.Replace,
		next:  func(sink overlay.Sink, _, list []overlay.Node) { sink.Replace(list) },
		end:   func(context.Context, overlay.Sink) error { return nil },
	}
}

func (m *memory) publish(list []overlay.Node) { m.lists <- list }

func (m *memory) Run(ctx context.Context, sink overlay.Sink) error {
	old := <-m.lists
	m.first(sink, old)
	for {
		select {
		case <-ctx.Done():
			return m.end(ctx, sink)
		case list := <-m.lists:
			m.next(sink, old, list)
			old = list
		}
	}
}

// misses makes the source ignore the changes for which fault returns true.
func (m *memory) misses(fault func(old, list []overlay.Node) bool) {
	m.next = func(sink overlay.Sink, old, list []overlay.Node) {
		if !fault(old, list) {
			sink.Replace(list)
		}
	}
}

// absent returns the names of old that list lacks.
func absent(old, list []overlay.Node) (names []string) {
	for _, o := range old {
		if !slices.ContainsFunc(list, func(n overlay.Node) bool { return n.Name == o.Name }) {
			names = append(names, o.Name)
		}
	}
	return names
}

type sourceFault struct {
	name  string
	fails []string // these rules and no others
	says  string
	do    func(*memory)
}

func sourceFaults() []sourceFault {
	const tracker, wrapped = "sink/may be a tracker", "sink/may wrap a tracker"
	return []sourceFault{
		{"delivers the first page as a list", []string{"first/is the whole list"}, "lacks node-501", func(m *memory) {
			m.first = func(sink overlay.Sink, list []overlay.Node) {
				sink.Replace(list[:min(len(list), 500)])
				for _, n := range list[min(len(list), 500):] {
					sink.Upsert(n)
				}
			}
		}},
		{"waits for a first node", []string{"first/may be empty"}, "has not been called", func(m *memory) {
			m.first = func(sink overlay.Sink, list []overlay.Node) {
				if len(list) > 0 {
					sink.Replace(list)
				}
			}
		}},
		{"drops the data", []string{"fields/arrive", "fields/change"}, "Data:map[] Private:[] Site: MAC:}", func(m *memory) {
			m.first = func(sink overlay.Sink, list []overlay.Node) {
				for i := range list {
					list[i].Data = nil
				}
				sink.Replace(list)
			}
		}},
		{"does not compare the data", []string{"fields/change"}, "change a value of Data", func(m *memory) {
			m.misses(func(old, list []overlay.Node) bool {
				return slices.EqualFunc(old, list, func(o, n overlay.Node) bool { o.Data = n.Data; return o.Equal(n) })
			})
		}},
		{"does not compare the site", []string{"fields/of a node behind NAT"}, "change Site", func(m *memory) {
			m.misses(func(old, list []overlay.Node) bool {
				return slices.EqualFunc(old, list, func(o, n overlay.Node) bool { o.Site = n.Site; return o.Equal(n) })
			})
		}},
		{"stops at an empty list", []string{"first/may be empty", "node/is deleted"}, "lacks", func(m *memory) {
			m.misses(func(old, _ []overlay.Node) bool { return len(old) == 0 })
		}},
		{"starts anew after a deletion", []string{"node/stays while it changes"}, "still listed", func(m *memory) {
			m.next = func(sink overlay.Sink, old, list []overlay.Node) {
				if len(list) < len(old) {
					sink.Replace(nil)
				}
				sink.Replace(list)
			}
		}},
		{"misses new nodes", []string{
			"node/is added", "node/an invalid one does not hide others", tracker, wrapped,
			"sink/gets one call at a time", "end/does not deliver afterwards",
		}, "deliver", func(m *memory) {
			m.misses(func(old, list []overlay.Node) bool { return len(list) == len(old)+1 })
		}},
		{"keeps the last node", []string{"node/is deleted"}, "also has [node-002]", func(m *memory) {
			m.misses(func(_, list []overlay.Node) bool { return len(list) == 0 })
		}},
		{"deletes a changed node first", []string{"node/stays while it changes"}, "use Upsert", func(m *memory) {
			m.next = func(sink overlay.Sink, old, list []overlay.Node) {
				if len(old) == len(list) {
					sink.Delete(list[len(list)-1].Name)
				}
				sink.Replace(list)
			}
		}},
		{"loses a burst", []string{"node/many change at once"}, "lacks node-051", func(m *memory) {
			m.misses(func(old, list []overlay.Node) bool { return len(absent(old, list))+len(absent(list, old)) > 64 })
		}},
		{"refuses a list for one node", []string{"node/an invalid one does not hide others"}, "lacks", func(m *memory) {
			m.misses(func(_, list []overlay.Node) bool {
				_, err := netip.ParsePrefix(append(list, completeNode())[0].PodCIDRs[0])
				return err != nil
			})
		}},
		{"amends without the missing names", []string{tracker}, "the tracker has", func(m *memory) {
			m.next = func(sink overlay.Sink, _, list []overlay.Node) {
				overlay.Amend(sink, list, nil, func() []overlay.Node { return list })
			}
		}},
		{"bypasses a wrapper", []string{wrapped}, "lacks node-003", func(m *memory) {
			m.next = func(sink overlay.Sink, old, list []overlay.Node) {
				if s, ok := sink.(overlay.IncrementalSink); ok {
					s.Amend(list, absent(old, list))
					return
				}
				sink.Replace(list)
			}
		}},
		{"delivers on many goroutines", []string{"sink/gets one call at a time"}, "before", func(m *memory) {
			var calls sync.WaitGroup
			m.next = func(sink overlay.Sink, _, list []overlay.Node) { calls.Go(func() { sink.Replace(list) }) }
			m.end = func(context.Context, overlay.Sink) error { calls.Wait(); return nil }
		}},
		{"returns the error of its context", []string{"end/returns nil"}, "want nil", func(m *memory) {
			m.end = func(ctx context.Context, _ overlay.Sink) error { return ctx.Err() }
		}},
		{"leaves a goroutine", []string{"end/does not deliver afterwards"}, "after Run had returned", func(m *memory) {
			m.end = func(_ context.Context, sink overlay.Sink) error {
				go func() {
					select {
					case list := <-m.lists:
						sink.Replace(list)
					case <-m.stopped:
					}
				}()
				return nil
			}
		}},
	}
}

func TestBrokenSourcesFailTheirRules(t *testing.T) {
	var broken []string
	for _, fault := range append(sourceFaults(), sourceFault{name: "sound", do: func(*memory) {}}) {
		broken = append(broken, fault.fails...)
		t.Run(fault.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				for _, r := range sourceRules() {
					run := func(e caseEnv) {
						m := newMemory(e)
						fault.do(m)
						r.check(newFeed(e, m, m.publish))
					}
					if slices.Contains(fault.fails, r.name) {
						mustFail(t, fault.says, run)
					} else {
						mustPass(t, r.name, run)
					}
				}
			})
		})
	}
	for _, r := range sourceRules() {
		require.Contains(t, broken, r.name, "a rule without a source that breaks it")
	}
}

func TestAPanicOfRunFailsOnlyItsCase(t *testing.T) {
	mustFail(t, "interface conversion", func(e caseEnv) {
		m := newMemory(e)
		m.first = func(sink overlay.Sink, list []overlay.Node) { sink.(*overlay.Tracker).Replace(list) }
		checkFields(newFeed(e, m, m.publish))
	})
}
