package bandwidth

import (
	"context"
	"crypto/sha256"
	"crypto/sha512"
	"encoding/base32"
	"errors"
	"fmt"
	"math"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
)

// Handler returns the plugin. STATUS always succeeds, because a kernel without tbf or ifb still serves containers
// without limits.
func Handler() cni.Handler {
	return cni.Plugin[config]{
		Type: "bandwidth", About: "CNI plugin that limits the bandwidth of a container",
		Add: add, Del: del, Check: check, GC: gc, Status: cni.Ready[config],
	}.Handler()
}

type request = cni.Request[config]

type config struct {
	limits
	RuntimeConfig struct {
		Bandwidth limits `json:"bandwidth"`
	} `json:"runtimeConfig"`

	// Some releases of the reference plugin have these keys.
	ShapedSubnets   []string `json:"shapedSubnets"`
	UnshapedSubnets []string `json:"unshapedSubnets"`
}

// limits are rates in bits per second and bursts in bits. Ingress is the traffic to the container.
type limits struct {
	IngressRate  uint64 `json:"ingressRate"`
	IngressBurst uint64 `json:"ingressBurst"`
	EgressRate   uint64 `json:"egressRate"`
	EgressBurst  uint64 `json:"egressBurst"`
}

// bucket limits one direction, in bits per second and bits. A zero rate means no limit, and a zero burst the default.
type bucket struct{ rate, burst uint64 }

// buckets returns the limits that apply and, for error messages, the JSON path of their keys. The operator's limits
// override the pod's.
func (c config) buckets() (ingress, egress bucket, path string) {
	if l := c.limits; l != (limits{}) {
		return bucket{l.IngressRate, l.IngressBurst}, bucket{l.EgressRate, l.EgressBurst}, ""
	}

	// Kubernetes has no annotation for bursts, so runtimes send a huge one, which we replace with the default:
	// dockershim sends 2^31-1, containerd 2^32-1, and CRI-O almost 2^35.
	fromRuntime := func(rate, burst uint64) bucket {
		if burst >= math.MaxInt32 {
			burst = 0
		}
		return bucket{rate, burst}
	}
	l := c.RuntimeConfig.Bandwidth
	return fromRuntime(l.IngressRate, l.IngressBurst), fromRuntime(l.EgressRate, l.EgressBurst), "runtimeConfig.bandwidth."
}

// Validate runs before ADD, CHECK and STATUS.
func (c config) Validate() error {
	for key, subnets := range map[string][]string{"shapedSubnets": c.ShapedSubnets, "unshapedSubnets": c.UnshapedSubnets} {
		if len(subnets) > 0 {
			return &cni.FieldError{
				Key: key, Value: subnets, Unsupported: true, Reason: "limits apply to all traffic", Fix: "remove it",
			}
		}
	}

	ingress, egress, path := c.buckets()
	return errors.Join(ingress.validate(path+"ingress"), egress.validate(path+"egress"))
}

func (b bucket) validate(key string) error {
	switch {
	case b.rate == 0 && b.burst != 0:
		return &cni.FieldError{Key: key + "Burst", Value: b.burst, Reason: "needs a rate", Fix: "set " + key + "Rate"}
	case b.rate != 0 && (b.rate < 1e3 || b.rate > 1e15): // the range that Kubernetes allows
		return &cni.FieldError{
			Key: key + "Rate", Value: b.rate, Reason: "is not between 1k and 1P",
			Fix: "use bits per second, such as 10000000, or 10M in an annotation",
		}
	case b.burst/8 >= math.MaxUint32:
		return &cni.FieldError{
			Key: key + "Burst", Value: b.burst, Reason: "is 4 GiB or more", Fix: "use a smaller burst, in bits",
		}
	}
	return nil
}

// shaping holds an attachment's limits and the devices that enforce them.
type shaping struct {
	node            *netif.Namespace
	hostEnd         netif.Link // the node's end of the pair
	ifb             string
	ingress, egress bucket
	acceptReference bool // also accept the qdiscs and filters of the reference plugin
}

// withShaping calls fn if the attachment has any limit.
func withShaping(r *request, fn func(shaping) error) (err error) {
	s := shaping{ifb: ifbName(r.Network, r.ContainerID, r.IfName)}
	s.ingress, s.egress, _ = r.Config.buckets()
	if s.ingress.rate == 0 && s.egress.rate == 0 {
		return nil
	}

	if s.node, err = netif.Current(); err != nil {
		return err
	}
	defer s.node.Close()

	end, err := ifconfig.HostEnd(r, s.node)
	if err == nil {
		s.hostEnd, err = end.Link()
	}
	if err != nil {
		return fmt.Errorf("a bandwidth limit needs a veth or netkit pair with one end on the node: %w", err)
	}

	return fn(s)
}

func add(_ context.Context, r *request) (*cni.Result, error) {
	result, err := r.RequirePrevResult()
	if err != nil {
		return nil, err
	}

	return result, withShaping(r, func(s shaping) error {
		if s.verify() != nil { // a repeated ADD leaves working limits alone
			r.Undo("limit bandwidth", func(context.Context) error { return remove(r) })
			if err := remove(r); err != nil { // clear what a killed ADD left behind
				return err
			}
			if err := s.install(); err != nil {
				return err
			}
		}

		if s.egress.rate == 0 {
			return nil
		}
		ifb, err := s.node.Link(s.ifb)
		result.Interfaces = append(result.Interfaces, cni.Interface{Name: ifb.Name, MAC: ifb.MAC.String()})
		return err
	})
}

func check(_ context.Context, r *request) error {
	if _, err := r.RequirePrevResult(); err != nil {
		return err
	}

	return withShaping(r, func(s shaping) error {
		err := s.verify()

		// The reference plugin may have set the limits before the node switched to this one.
		s.ifb = referenceIFB(r)
		s.acceptReference = true
		if err != nil && s.verify() != nil {
			return err
		}
		return nil
	})
}

// del ignores the configured limits, because a runtime need not send them again.
func del(_ context.Context, r *request) error { return remove(r, referenceIFB(r)) }

// remove deletes the attachment's limits, its ifb device, and the named devices.
func remove(r *request, devices ...string) error {
	node, err := netif.Current()
	if err != nil {
		return err
	}
	defer node.Close()

	end, err := ifconfig.HostEnd(r, node)
	if err == nil {
		err = clearEnd(node, end.Index())
	}
	if err != nil && !errors.Is(err, netif.ErrNotFound) && !errors.Is(err, netif.ErrWrongKind) {
		return err
	}

	err = node.Named(ifbName(r.Network, r.ContainerID, r.IfName)).Delete()
	for _, name := range devices {
		err = errors.Join(err, node.Named(name).Delete())
	}
	return err
}

// gc deletes the ifb devices of stale attachments. Their other qdiscs and filters disappeared with their pairs.
func gc(_ context.Context, r *request) error {
	node, err := netif.Current()
	if err != nil {
		return err
	}
	defer node.Close()

	valid := make(map[string]bool, len(r.Valid))
	for _, a := range r.Valid {
		valid[ifbName(r.Network, a.ContainerID, a.IfName)] = true
	}

	links, err := node.Links()
	for _, link := range links {
		if link.Kind == "ifb" && strings.HasPrefix(link.Name, ifbPrefix(r.Network)) && !valid[link.Name] {
			err = errors.Join(err, node.On(link).Delete())
		}
	}
	return err
}

// ifbName encodes the network and the attachment in the name, so the device is identifiable as soon as it exists. A
// [netif.Owner] alias could only be set later, and would make node agents mistake the device for a pod's link.
func ifbName(network, containerID, ifName string) string {
	return ifbPrefix(network) + digest(containerID + "/" + ifName)[:8]
}

// referenceIFB returns the name of the device that the reference plugin creates for the container.
func referenceIFB(r *request) string {
	return fmt.Sprintf("bwp%x", sha512.Sum512([]byte(r.Network+r.ContainerID)))[:15]
}

func ifbPrefix(network string) string { return "bw" + digest(network)[:5] }

func digest(text string) string {
	sum := sha256.Sum256([]byte(text))
	return strings.ToLower(base32.StdEncoding.EncodeToString(sum[:]))
}
