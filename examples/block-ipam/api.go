package main

import (
	"context"
	"encoding/json"
	"fmt"
	"math/bits"
	"net/netip"
	"slices"
	"strings"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/ipam"
)

const (
	apiVersion = "examples.cnikit.io/v1"
	blocksPath = "/apis/" + apiVersion + "/addressblocks"
	nodesPath  = "/api/v1/nodes"

	// A block has 4 to 64 addresses.
	minHostBits, maxHostBits = 2, 6
	// guesses is the number of blocks that a node tries before it lists the blocks of the whole cluster.
	guesses = 8
)

// addressBlock is the custom resource. Its name is derived from its CIDR, so the API server lets only one node
// create it.
type addressBlock struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`
	Spec              spec `json:"spec"`
}

// spec says which node has claimed a block, and for which network.
type spec struct {
	Block   netip.Prefix `json:"block"`
	Node    string       `json:"node"`
	Network string       `json:"network"`
}

func blockOf(addr netip.Addr, hostBits int) netip.Prefix {
	return netip.PrefixFrom(addr, addr.BitLen()-hostBits).Masked()
}

func hostBitsOf(block netip.Prefix) int { return block.Addr().BitLen() - block.Bits() }

func nameOf(block netip.Prefix) string {
	name := strings.ReplaceAll(block.Addr().StringExpanded(), ":", "-")
	if hostBitsOf(block) == maxHostBits {
		return name
	}
	return fmt.Sprint(name, "-", block.Bits())
}

// hostBitsFor returns the size of new blocks, in host bits: the configured size, or else the largest that divides the
// range into more than 16 blocks.
func (a *api) hostBitsFor(r ipam.Range) int {
	if a.blockSize != 0 {
		return bits.TrailingZeros(a.blockSize)
	}

	var beyondFirst uint
	for addr := r.Start; addr != r.End && beyondFirst < 16<<maxHostBits; addr = addr.Next() {
		beyondFirst++
	}
	return max(minHostBits, bits.Len(beyondFirst/16)-1)
}

// api is the Kubernetes client of one node and network.
type api struct {
	client        *rest.RESTClient
	node, network string
	blockSize     uint // in addresses; zero derives it from the range
}

func (a *api) connect(kubeconfig string) error {
	config, err := clientcmd.BuildConfigFromFlags("", kubeconfig)
	if err == nil {
		config.Timeout = 30 * time.Second
		config.QPS = -1 // no client-side rate limit
		a.client, err = rest.UnversionedRESTClientFor(dynamic.ConfigFor(config))
	}
	if err != nil {
		return &cni.FieldError{Key: "ipam.kubeconfig", Value: kubeconfig, Reason: err.Error(),
			Fix: "set it to the kubelet's kubeconfig"}
	}
	return nil
}

// claim gets the node one more block of the set, in addition to those in own.
func (a *api) claim(ctx context.Context, set ipam.RangeSet, own []netip.Prefix) error {
	for _, r := range set {
		if ok, err := a.claimFree(ctx, r, own); ok || err != nil {
			return err
		}
	}

	if ok, err := a.takeOver(ctx, set); ok || err != nil {
		return err
	}

	return fmt.Errorf("%w: the blocks of node %s are full, and all other blocks of %s belong to other nodes; "+
		"add a range to the set", ipam.ErrExhausted, a.node, set)
}

// claimFree creates a block of a range, and reports whether one was free.
func (a *api) claimFree(ctx context.Context, r ipam.Range, own []netip.Prefix) (bool, error) {
	length := r.Start.BitLen() - a.hostBitsFor(r)
	candidates, err := ipam.NewBlocks(ipam.Range{
		Subnet: netip.PrefixFrom(r.Start, min(length, r.Subnet.Bits())).Masked(), Start: r.Start, End: r.End,
		// A smaller exclusion leaves the rest of its block usable.
		Exclude: slices.DeleteFunc(slices.Clone(r.Exclude), func(x netip.Prefix) bool { return x.Bits() > length }),
	}, ipam.BlockOptions{Bits: length, Spread: true})
	if err != nil {
		return false, err
	}

	skip := func(block netip.Prefix) { _ = candidates.Reserve(block, "<taken>") } // fails if it was tried
	for _, block := range own {
		skip(block)
	}

	for n := 1; ; n++ {
		if n == guesses+1 {
			all, err := a.list(ctx, fields.Everything())
			if err != nil {
				return false, err
			}
			for _, b := range all {
				skip(b.Spec.Block)
			}
		}

		tried, err := candidates.Allocate(a.node, n)
		if err != nil {
			return false, nil // every block is taken
		}
		if _, usable := r.Within(tried[n-1]); usable {
			if ok, err := a.create(ctx, tried[n-1]); ok || err != nil {
				return ok, err
			}
		}
	}
}

// takeOver takes a block whose Node no longer exists, and reports whether it found one. It lists the Nodes after the
// blocks, so that it can't miss a Node that has just joined and claimed a block.
func (a *api) takeOver(ctx context.Context, set ipam.RangeSet) (bool, error) {
	all, err := a.list(ctx, fields.Everything())
	if err != nil {
		return false, err
	}
	nodes, err := a.nodes(ctx, fields.Everything())
	if err != nil {
		return false, err
	}

	for _, b := range all {
		if nodes[b.Spec.Node] || b.Spec.Node == a.node || len(within(set, b.Spec.Block)) == 0 {
			continue
		}

		b.Spec.Node = a.node
		// The resourceVersion lets only one node succeed.
		if ok, err := a.write(ctx, a.client.Put().AbsPath(blocksPath, b.Name), b); ok || err != nil {
			return ok, err
		}
	}
	return false, nil
}

// create claims a block for this node, and reports whether it was free.
func (a *api) create(ctx context.Context, block netip.Prefix) (bool, error) {
	if hostBitsOf(block) < maxHostBits {
		if ok, err := a.split(ctx, block); !ok {
			return false, err
		}
	}
	return a.post(ctx, nameOf(block), spec{Block: block, Node: a.node})
}

// split reports whether the 64 addresses around a smaller block are divided into blocks of its size, and divides them
// if they are free. A marker with the name of the large block records that, so blocks of two sizes never overlap.
func (a *api) split(ctx context.Context, block netip.Prefix) (bool, error) {
	large := blockOf(block.Addr(), maxHostBits)
	marker := spec{Block: netip.PrefixFrom(large.Addr(), block.Bits()), Node: "(split)"}
	if ok, err := a.post(ctx, nameOf(large), marker); ok || err != nil {
		return ok, err
	}

	var list struct{ Items []addressBlock }
	err := a.get(ctx, blocksPath, "application/json", fields.OneTermEqualSelector("metadata.name", nameOf(large)), &list)
	return err == nil && len(list.Items) == 1 && list.Items[0].Spec.Block == marker.Block, err
}

// post creates an AddressBlock. It returns false if the name is taken.
func (a *api) post(ctx context.Context, name string, s spec) (bool, error) {
	b := addressBlock{ObjectMeta: metav1.ObjectMeta{Name: name}, Spec: s}
	return a.write(ctx, a.client.Post().AbsPath(blocksPath), b)
}

// write stores a block of this network. It returns false if another node was faster.
func (a *api) write(ctx context.Context, r *rest.Request, b addressBlock) (bool, error) {
	b.APIVersion, b.Kind = apiVersion, "AddressBlock"
	b.Spec.Network = a.network
	body, err := json.Marshal(b)
	if err == nil {
		err = r.SetHeader("Content-Type", "application/json").Body(body).Do(ctx).Error()
	}

	if err == nil || apierrors.IsAlreadyExists(err) || apierrors.IsConflict(err) {
		return err == nil, nil
	}
	return false, cni.Errorf(cni.CodeTryAgain, "claim block %s: %w", b.Spec.Block, err)
}

// ownBlocks returns this node's blocks in ascending order.
func (a *api) ownBlocks(ctx context.Context) (blocks []netip.Prefix, _ error) {
	list, err := a.list(ctx, fields.OneTermEqualSelector("spec.node", a.node))
	for _, b := range list {
		if b.Spec.Network == a.network {
			blocks = append(blocks, b.Spec.Block)
		}
	}
	return sorted(blocks), err
}

// list returns the matching blocks. It omits split markers, and any other object whose name doesn't match its CIDR,
// because a second object could then cover the same IPs.
func (a *api) list(ctx context.Context, s fields.Selector) ([]addressBlock, error) {
	var list struct{ Items []addressBlock }
	err := a.get(ctx, blocksPath, "application/json", s, &list)
	return slices.DeleteFunc(list.Items, func(b addressBlock) bool {
		block, size := b.Spec.Block, hostBitsOf(b.Spec.Block)
		return b.Name != nameOf(block) || block != block.Masked() || size < minHostBits || size > maxHostBits
	}), err
}

// nodeExists reports whether this node's Node object exists.
func (a *api) nodeExists(ctx context.Context) (bool, error) {
	nodes, err := a.nodes(ctx, fields.OneTermEqualSelector("metadata.name", a.node))
	return nodes[a.node], err
}

// nodes returns the names of the matching Nodes.
func (a *api) nodes(ctx context.Context, s fields.Selector) (map[string]bool, error) {
	var list metav1.PartialObjectMetadataList
	err := a.get(ctx, nodesPath, "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1", s, &list)
	names := map[string]bool{}
	for _, n := range list.Items {
		names[n.Name] = true
	}
	return names, err
}

func (a *api) get(ctx context.Context, path, accept string, s fields.Selector, into any) error {
	result := a.client.Get().AbsPath(path).SetHeader("Accept", accept).Param("fieldSelector", s.String()).Do(ctx)
	body, _ := result.Raw()
	err := result.Error() // includes the server's message
	if err == nil {
		err = json.Unmarshal(body, into)
	}
	if err != nil {
		return cni.Errorf(cni.CodeTryAgain, "list %s: %w; check the API server, and that block-ipam.yaml is applied",
			path, err)
	}
	return nil
}
