package history

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/wait"
)

type podSpec struct {
	Namespace string `json:"namespace"`
	App       string `json:"app"`
	HostPort  bool   `json:"hostPort,omitempty"`
	Limited   bool   `json:"limited,omitempty"` // in bandwidth
	Greedy    bool   `json:"greedy,omitempty"`  // it claims its neighbors' addresses, and spoofs its source

	// Hook is a postStart hook that never ends. The kubelet then reports no IPs, so the agent has to publish them.
	Hook bool `json:"hook,omitempty"`
}

// These are the ways in which a pod ends.
const (
	graceful = "graceful"
	forced   = "forced"   // the Pod is deleted before its sandbox
	finished = "finished" // the Pod stays, in the phase Succeeded
	stuck    = "stuck"    // a finalizer keeps the Pod, with its former IPs
	lostDEL  = "lost DEL"
)

const (
	binDir        = "/opt/cni/bin"
	firstHostPort = 8000
)

// A pod is a Pod, and what its kubelet knows about it. Unless they say otherwise, its methods need history.mu.
type pod struct {
	podSpec
	h         *history
	name, uid string
	node      *node

	apps     past[string]
	ips      []netip.Addr // all that other nodes may attribute to it
	reported []netip.Addr // in its status
	sandbox  *sandbox     // the latest
	hit      *pluginHit   // for the next call of the plugins
	ending   string
	done     bool // the kubelet has finished with it
}

func (p *pod) String() string { return p.Namespace + "/" + p.name }

// exists reports whether the pod has a sandbox, or is to get one.
func (p *pod) exists() bool { return !p.done && p.node.member }

func (p *pod) hostPort() int {
	number, _ := strconv.Atoi(p.name[1:])
	return firstHostPort + number
}

// podNamed returns the latest pod with a name, or nil.
func (h *history) podNamed(name string) *pod {
	for _, p := range slices.Backward(h.pods) {
		if p.name == name {
			return p
		}
	}
	return nil
}

func (h *history) startPod(s step) {
	p := &pod{
		podSpec: s.Pod, h: h, name: s.Name, uid: fmt.Sprint("uid-", len(h.pods)), node: h.nodes[s.Node],
		apps: past[string]{s.Pod.App}, hit: s.Hit,
	}
	h.pods = append(h.pods, p)

	h.api.put("Pod", object{
		"metadata": object{"namespace": p.Namespace, "name": p.name, "uid": p.uid, "labels": object{"app": p.App}},
		"spec":     object{"nodeName": s.Node},
		"status":   object{"phase": "Pending"},
	})
	h.running.Go(p.work)
}

func (p *pod) setApp(app string) {
	p.apps = append(p.apps, app)
	p.h.api.patchPod(p, object{"labels": object{"app": app}}, object{})
}

// restart ends the pod's sandbox, so that the kubelet creates another.
func (p *pod) restart(hit *pluginHit) {
	p.hit = hit
	if p.sandbox != nil {
		p.sandbox.cancel()
	}
}

func (p *pod) stop(how string, hit *pluginHit) {
	switch how {
	case forced:
		p.h.api.deletePod(p)
	case finished:
	default:
		p.h.api.patchPod(p, object{"deletionTimestamp": time.Now()}, object{})
	}

	if p.ending == "" {
		p.ending = how
		p.restart(hit)
	}
}

// work is the kubelet's worker for the pod. It and the methods that it calls take the lock themselves.
func (p *pod) work() {
	for s := p.nextSandbox(); s != nil; s = p.nextSandbox() {
		if p.setUp(s) {
			// The kubelet reports a sandbox only after its containers have started.
			if wait.Sleep(s.ctx, time.Duration(s.number%4)*200*time.Millisecond) && !p.Hook {
				p.report(s.ips)
			}
			<-s.ctx.Done()
			wait.Sleep(p.h.ctx, 300*time.Millisecond) // the containers still send while they terminate
		} else {
			wait.Sleep(p.h.ctx, time.Second)
		}

		p.tearDown(s)
		p.report(nil)
	}

	p.h.mu.Lock()
	defer p.h.mu.Unlock()
	p.done = true

	switch p.ending {
	case finished:
		p.h.api.patchPod(p, object{}, object{"phase": "Succeeded"})
	case stuck:
	default:
		p.h.api.deletePod(p)
	}
}

// nextSandbox returns nil if the pod is to end.
func (p *pod) nextSandbox() *sandbox {
	p.h.mu.Lock()
	defer p.h.mu.Unlock()
	if p.ending != "" || p.h.ctx.Err() != nil {
		return nil
	}

	ns, err := cnitest.NewNamespace()
	if err != nil {
		p.h.fail("create a sandbox: %v", err)
		return nil
	}

	m := p.node.machine.Load()
	p.sandbox = p.h.newSandbox(m.ctx, p, ns)
	p.sandbox.machine = m
	return p.sandbox
}

// setUp reports whether the sandbox runs.
func (p *pod) setUp(s *sandbox) bool {
	var result *cni.Result
	err := p.callPlugins(s.machine, func(r chain.Runner, list *chain.List) error {
		err := s.machine.Do(func() error { return mountNamespace(s.ns, s.path()) })
		if err == nil {
			result, err = r.Add(p.h.ctx, list, p.attachment(s))
		}
		return err
	})
	if err != nil {
		p.h.note("ADD failed", "%s of %s: %v", s.id(), p, err)
		return false
	}

	var ips []netip.Addr
	for _, ip := range result.IPs {
		ips = append(ips, ip.Address.Addr())
	}
	p.h.note("ADD", "%s of %s: %v", s.id(), p, ips)

	p.h.mu.Lock()
	defer p.h.mu.Unlock()
	for _, link := range result.Interfaces {
		s.links = append(s.links, link.Name)
	}
	p.ips = append(p.ips, ips...)
	if s.machine.ctx.Err() == nil {
		s.judgeIPs(ips)
		s.start(ips)
	}
	return true
}

func mountNamespace(ns *cnitest.Namespace, path string) error {
	if err := os.WriteFile(path, nil, 0o600); err != nil {
		return err
	}
	return syscall.Mount(ns.Path(), path, "", syscall.MS_BIND, "")
}

// tearDown repeats DEL until it succeeds, also after a reboot.
func (p *pod) tearDown(s *sandbox) {
	p.h.mu.Lock()
	s.stop()
	lost := p.ending == lostDEL
	p.node.lostDELs = p.node.lostDELs || lost
	p.h.mu.Unlock()

	for !lost {
		err := p.callPlugins(p.node.awaitMachine(), func(r chain.Runner, list *chain.List) error {
			return r.Del(p.h.ctx, list, p.attachment(s))
		})
		if err == nil {
			p.h.note("DEL", "%s of %s", s.id(), p)
			break
		}

		p.h.note("DEL failed", "%s of %s: %v", s.id(), p, err)
		if !wait.Sleep(p.h.ctx, time.Second) {
			break
		}
	}

	// The mount is missing if the sandbox failed early.
	_ = s.machine.Do(func() error {
		_ = syscall.Unmount(s.path(), syscall.MNT_DETACH)
		return os.Remove(s.path())
	})
	_ = s.ns.Close()
}

// report tells the API server that a sandbox has started, or without IPs that it has ended. The former IPs then stay.
func (p *pod) report(ips []netip.Addr) {
	p.h.mu.Lock()
	defer p.h.mu.Unlock()

	ready := object{"type": "PodReadyToStartContainers", "status": "False", "lastTransitionTime": time.Now()}
	status := object{"conditions": []object{ready}}
	if ips != nil {
		p.reported = ips
		ready["status"] = "True"
		status["phase"] = "Running"
		status["podIPs"] = []object{{"ip": ips[0]}, {"ip": ips[1]}}
	}
	p.h.api.patchPod(p, object{}, status)
}

func (p *pod) check(s *sandbox) error {
	return p.callPlugins(s.machine, func(r chain.Runner, list *chain.List) error {
		return r.Check(p.h.ctx, list, p.attachment(s))
	})
}

// callPlugins acts as the container runtime, and uses up the pod's hit.
func (p *pod) callPlugins(m *machine, call func(chain.Runner, *chain.List) error) error {
	list, err := chain.LoadNetwork(filepath.Join(m.Dir, "etc/cni/net.d"), "cnikit")
	if err != nil {
		return err
	}

	e := &executor{machine: m}
	p.h.mu.Lock()
	e.hit, p.hit = p.hit, nil
	p.h.mu.Unlock()
	if e.hit != nil {
		at := e.hit.Plugin
		if at > 0 && strings.HasPrefix(list.Plugins[0].Type, "cnikit-portmap-") {
			at--
		}
		e.victim = list.Plugins[at].Type
	}

	return call(chain.Runner{Executor: e, Path: []string{binDir}, CacheDir: p.node.cache}, list)
}

func (p *pod) attachment(s *sandbox) chain.Attachment {
	capabilities := object{}
	if p.HostPort {
		capabilities["portMappings"] = []object{
			{"hostPort": p.hostPort(), "containerPort": mainPort, "protocol": "tcp"},
			{"hostPort": p.hostPort(), "containerPort": mainPort, "protocol": "udp"},
		}
	}
	if p.Limited {
		capabilities["bandwidth"] = object{"ingressRate": 100_000_000, "egressRate": 100_000_000}
	}

	return chain.Attachment{
		ContainerID: s.id(), NetNS: s.path(), IfName: "eth0", Capabilities: capabilities,
		Args: append(rig.KubeletArgs(p.String()), cni.Args{{Key: "K8S_POD_UID", Value: p.uid}}...),
	}
}
