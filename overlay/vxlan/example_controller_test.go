package vxlan_test

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

// routeProtocol marks the backend's routes. No other program on the nodes uses it.
const routeProtocol = 177

// A lease is a node as the project already stores it, for example in a custom resource.
type lease struct {
	Name, UID, MAC string
	Created        time.Time
	IPs, Subnets   []string
}

// A controller keeps this node's tunnel in step with the leases.
type controller struct {
	agent *overlay.Agent
	list  func(context.Context) ([]lease, error)
}

func newController(o overlay.RunOptions, list func(context.Context) ([]lease, error)) (*controller, error) {
	backend, err := vxlan.New(vxlan.Config{Device: "mynet.1", VNI: 1, Port: 8472, RouteProtocol: routeProtocol})
	if err != nil {
		return nil, err
	}

	agent, err := overlay.NewAgent(nil, backend, o) // no source: Reconcile delivers the nodes
	if err != nil {
		return nil, err
	}
	return &controller{agent: agent, list: list}, nil
}

// Start programs the kernel and repairs drift until ctx ends.
func (c *controller) Start(ctx context.Context) error { return c.agent.Run(ctx) }

// Reconcile returns nil once the kernel has the state for the current leases.
func (c *controller) Reconcile(ctx context.Context) error {
	leases, err := c.list(ctx)
	if err != nil {
		return err
	}

	var nodes []overlay.Node
	for _, l := range leases {
		nodes = append(nodes, overlay.Node{
			Name: l.Name, UID: l.UID, Created: l.Created, Addresses: l.IPs, PodCIDRs: l.Subnets, MAC: l.MAC,
		})
	}
	c.agent.Tracker.Replace(nodes)

	if topology, _ := c.agent.Tracker.Summary(); topology.Self == nil {
		return fmt.Errorf("this node cannot join the network: %v", topology.Problems)
	}
	return converge(ctx, c.agent)
}

// converge logs the nodes that cannot be used, and waits until the kernel has the state for the others.
func converge(ctx context.Context, agent *overlay.Agent) error {
	for _, problem := range agent.Problems() {
		slog.Warn(problem.Message)
	}

	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()

	agent.Engine.Trigger() // read the kernel again
	return agent.Engine.Wait(ctx)
}

// A controller has its own loop and its own objects. This one also keeps the device and the MAC addresses of its last
// release. If that release wrote routes, hand them over first, as "Port an existing network" shows.
func Example_controller() {
	list := func(context.Context) ([]lease, error) {
		return []lease{
			{Name: "a", UID: "1", MAC: "0a:77:00:00:00:01", IPs: []string{"192.0.2.1"}, Subnets: []string{"10.244.1.0/24"}},
			{Name: "b", UID: "2", MAC: "0a:77:00:00:00:02", IPs: []string{"192.0.2.2"}, Subnets: []string{"10.244.2.0/24"}},
		}, nil
	}

	options := overlay.RunOptions{
		Tracker: overlay.TrackerOptions{Local: overlay.Local{NodeName: "a"}},
		Engine:  reconcile.Options{Log: slog.Default()},
	}
	c, err := newController(options, list)
	if err != nil {
		panic(err)
	}

	// With controller-runtime, the manager calls both methods.
	ctx := context.Background()
	go func() {
		if err := c.Start(ctx); err != nil {
			panic(err)
		}
	}()
	if err := c.Reconcile(ctx); err != nil {
		panic(err)
	}
}
