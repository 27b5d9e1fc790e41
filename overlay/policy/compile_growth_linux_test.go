package policy

import (
	"fmt"
	"maps"
	"net/netip"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// many is about the number of labels, requirements or ports that fit into an object of the API server.
const many = 60_000

func manyLabels(n int) map[string]string {
	labels := make(map[string]string, n)
	for i := range n {
		labels[fmt.Sprint("k", i)] = "v"
	}
	return labels
}

func namedPorts(n int) []Port {
	return repeated(n, func(i int) Port { return Port{Protocol: TCP, Name: fmt.Sprint("p", i)} })
}

func distinctPeers(n int) []Peer {
	return repeated(n, func(i int) Peer { return Peer{Pods: app(fmt.Sprint(i))} })
}

// tenantPods returns local pods with labels of their own.
func tenantPods(n int, ports []NamedPort) []Pod {
	return repeated(n, func(i int) Pod {
		return Pod{
			Namespace: "tenant", Name: fmt.Sprint(i), Node: "here", Ports: ports,
			Labels:    NewLabels(map[string]string{"app": fmt.Sprint(i)}),
			Addresses: []netip.Addr{netip.AddrFrom4([4]byte{10, 9, 0, byte(i)}), netip.MustParseAddr(fmt.Sprint("fd09::", i))},
		}
	})
}

func tenantPolicy(pods Selector, rules ...Rule) []Policy {
	allow := &Isolation{rules}
	return []Policy{{Namespace: "tenant", Name: "large", Pods: pods, Ingress: allow, Egress: allow}}
}

// largeObjects returns clusters with objects that are as large as the API server allows.
func largeObjects() map[string]func() Cluster {
	distinctNames := func() []NamedPort {
		return repeated(many, func(i int) NamedPort { return NamedPort{fmt.Sprint("p", i), TCP, uint16(1 + i)} })
	}

	return map[string]func() Cluster{
		"labels of a pod": func() Cluster {
			pods := tenantPods(1, nil)
			pods[0].Labels = NewLabels(manyLabels(many))
			return Cluster{Pods: pods, Policies: tenantPolicy(Match(manyLabels(many)), Rule{})}
		},
		"labels of a namespace": func() Cluster {
			selector := Match(manyLabels(many))
			return Cluster{
				Pods: tenantPods(1, nil), Namespaces: []Namespace{{"tenant", NewLabels(manyLabels(many))}},
				ClusterPolicies: []ClusterPolicy{{
					Name: "large", Tier: Admin, Namespaces: selector,
					Ingress: []ClusterRule{{Action: Deny, Peers: []ClusterPeer{{Namespaces: &selector}}}},
				}},
			}
		},
		"requirements of a subject": func() Cluster {
			return Cluster{Pods: tenantPods(110, nil), Policies: tenantPolicy(absent(many), Rule{})}
		},
		"peers times named ports": func() Cluster {
			rule := Rule{Peers: distinctPeers(many / 2), Ports: namedPorts(many)}
			return Cluster{Pods: tenantPods(1, nil), Policies: tenantPolicy(nil, rule)}
		},
		"named ports of pods": func() Cluster {
			allow := &Isolation{[]Rule{{Ports: namedPorts(5000)}}}
			return Cluster{
				Pods: tenantPods(4, distinctNames()), Policies: []Policy{{Namespace: "tenant", Name: "large", Ingress: allow}},
			}
		},
		"named ports of peers": func() Cluster {
			return Cluster{
				Pods: tenantPods(10, distinctNames()), Policies: tenantPolicy(nil, Rule{Ports: namedPorts(1000)}),
			}
		},
		"ports with one name": func() Cluster {
			ports := repeated(many/2, func(i int) NamedPort { return NamedPort{"p0", TCP, uint16(1 + i)} })
			rules := repeated(500, func(i int) Rule {
				return Rule{Peers: []Peer{{Pods: absent(1)}, {Pods: app(fmt.Sprint(i))}}, Ports: append(namedPorts(1), tcp(1+i)...)}
			})
			return Cluster{Pods: tenantPods(20, ports), Policies: tenantPolicy(nil, rules...)}
		},
		"exceptions of a block": func() Cluster {
			except := repeated(many/2, func(i int) netip.Prefix {
				return netip.PrefixFrom(netip.AddrFrom4([4]byte{11, byte(i >> 8), byte(i), 1}), 32)
			})
			rule := Rule{Peers: []Peer{{Block: &Block{netip.MustParsePrefix("11.0.0.0/8"), except}}}}
			return Cluster{Pods: tenantPods(110, nil), Policies: tenantPolicy(nil, rule)}
		},
		"named ports of a cluster policy": func() Cluster {
			ports := repeated(25, func(i int) Port { return Port{Name: fmt.Sprint("p", i)} })
			rules := []ClusterRule{{Action: Deny, Peers: podsOf(absent(many / 2)), Ports: ports}}
			return Cluster{
				Pods: tenantPods(4, distinctNames()), Namespaces: []Namespace{{"tenant", NewLabels(manyLabels(1))}},
				ClusterPolicies: []ClusterPolicy{
					{Name: "large", Tier: Admin, Namespaces: Match(manyLabels(1)), Ingress: rules, Egress: rules},
				},
			}
		},
	}
}

// Each case takes a fraction of a second, unless a step is quadratic in the size of the objects. CPU time does not
// depend on the machine's load.
func TestALargeObjectDoesNotDelayOtherNamespaces(t *testing.T) {
	limit := 5 * time.Second
	if testenv.HasRaceDetector() {
		limit *= 10
	}

	for name, build := range largeObjects() {
		t.Run(name, func(t *testing.T) {
			c := build()
			c.Pods, c.Namespaces = append(c.Pods, shop().Pods...), append(c.Namespaces, Namespace{Name: "x"})

			before := cpuTime()
			e := enforcerOf(t, c)
			for range 5 {
				e.Sink().Policies.Delete(shop().Policies...)
				require.True(t, e.Rules().admits(other, db))
				e.Sink().Policies.Set(shop().Policies...)
				require.False(t, e.Rules().admits(other, db))
			}

			used := cpuTime() - before
			t.Log(name, used)
			require.Less(t, used, limit)
			require.True(t, e.Rules().isolates(c.Pods[0].Addresses[0]))
		})
	}
}

// manyObjects returns clusters in which the 30 pods of a node meet n objects of one kind.
func manyObjects() map[string]func(n int) Cluster {
	name := func(i int) string { return fmt.Sprintf("allow-customer-%032x", i) }
	policies := func(n int, policy func(i int) (Selector, Rule)) []Policy {
		return repeated(n, func(i int) Policy {
			pods, rule := policy(i)
			return Policy{Namespace: "tenant", Name: name(i), Pods: pods, Ingress: &Isolation{[]Rule{rule}}}
		})
	}
	clusterPolicies := func(n int, peer func(i int) ClusterPeer) []ClusterPolicy {
		return repeated(n, func(i int) ClusterPolicy {
			rule := ClusterRule{Action: []Action{Deny, Accept}[i%2], Peers: []ClusterPeer{peer(i)}, Ports: tcp(1 + i%10)}
			return ClusterPolicy{Name: name(i), Tier: Admin, Egress: []ClusterRule{rule}}
		})
	}
	address := func(i int) netip.Addr { return netip.AddrFrom4([4]byte{11, byte(i >> 8), byte(i), 0}) }

	return map[string]func(int) Cluster{
		"policies of one pod": func(n int) Cluster {
			return Cluster{Policies: policies(n, func(i int) (Selector, Rule) { return nil, Rule{Ports: tcp(1 + i)} })}
		},
		"policies of other pods": func(n int) Cluster {
			return Cluster{Policies: policies(n, func(i int) (Selector, Rule) { return app(fmt.Sprint(i)), Rule{} })}
		},
		"peer lists and namespaces": func(n int) Cluster {
			return Cluster{
				Pods: repeated(n, func(i int) Pod { return Pod{Namespace: name(i), Addresses: []netip.Addr{address(i)}} }),
				Policies: policies(n/4, func(i int) (Selector, Rule) {
					return app("0"), Rule{Peers: []Peer{{Pods: app(fmt.Sprint(i))}}}
				}),
			}
		},
		"pods with one IP": func(n int) Cluster {
			return Cluster{Pods: repeated(n, func(i int) Pod { return Pod{Name: name(i), Addresses: []netip.Addr{address(0)}} })}
		},
		"cluster policies": func(n int) Cluster {
			return Cluster{ClusterPolicies: clusterPolicies(n, func(int) ClusterPeer { return podsOf(app("0"))[0] })}
		},
		"networks of cluster policies": func(n int) Cluster {
			return Cluster{ClusterPolicies: clusterPolicies(n/2, func(i int) ClusterPeer {
				return ClusterPeer{Networks: []netip.Prefix{netip.PrefixFrom(address(i), 28)}}
			})}
		},
	}
}

// BenchmarkCompile compiles a node's rules from a usual number of objects, and from ten times as many.
func BenchmarkCompile(b *testing.B) {
	clusters := manyObjects()
	for _, name := range slices.Sorted(maps.Keys(clusters)) {
		for _, size := range []int{300, 3000} {
			b.Run(fmt.Sprint(name, "/", size), func(b *testing.B) {
				c := clusters[name](size)
				c.Pods = append(c.Pods, tenantPods(30, nil)...)

				before := cpuTime()
				for b.Loop() {
					Compile("here", c)
				}
				b.ReportMetric((cpuTime()-before).Seconds()*1000/float64(b.N), "cpu-ms/op")
			})
		}
	}
}

func TestManyPoliciesOfOnePodNeedLinearMemory(t *testing.T) {
	clusters := manyObjects()
	for _, name := range []string{"policies of one pod", "cluster policies"} {
		allocated := func(size int) uint64 {
			c := clusters[name](size)
			c.Pods = tenantPods(4, nil)

			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			Compile("here", c)
			runtime.ReadMemStats(&after)
			return after.TotalAlloc - before.TotalAlloc
		}
		require.Less(t, allocated(2000), 20*allocated(200), name)
	}
}
