package kube

import (
	"net/netip"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/overlay"
)

// translated returns a dual-stack Node with an ExternalIP.
func translated(annotations values) *corev1.Node {
	n := apiNode("a", 1)
	n.Annotations, n.Status.Addresses = annotations, []corev1.NodeAddress{
		{Type: corev1.NodeInternalIP, Address: "172.16.0.1"}, {Type: corev1.NodeInternalIP, Address: "fd00::1"},
		{Type: corev1.NodeExternalIP, Address: "192.0.2.1"},
	}
	return n
}

func TestReadBehindNAT(t *testing.T) {
	const internal = "172.16.0.1 fd00::1"
	for _, tc := range []struct{ types, underlay, public, addresses, private string }{
		{addresses: internal},
		{types: "ExternalIP", addresses: "192.0.2.1", private: internal},
		{types: "ExternalIP InternalIP", addresses: "192.0.2.1 " + internal},
		{types: "ExternalIP", underlay: "192.0.2.7", addresses: "192.0.2.7"},
		{public: " 192.0.2.9", addresses: "192.0.2.9 fd00::1", private: internal},
		{public: "192.0.2.9,2001:db8::9", addresses: "192.0.2.9 2001:db8::9", private: internal},
		{types: "ExternalIP InternalIP", public: "192.0.2.9", addresses: "192.0.2.9 fd00::1", private: internal},
		{underlay: "172.17.0.1", public: "192.0.2.9", addresses: "192.0.2.9", private: "172.17.0.1"},
		{public: "none", private: internal},
		{public: "192.0.2.9:4789", addresses: "192.0.2.9:4789", private: internal},
	} {
		n := translated(values{AddressAnnotation: tc.underlay, PublicAddressAnnotation: tc.public})
		r := newReader(Options{AddressTypes: strings.Fields(tc.types)})
		got := r.read(n, overlay.Node{})
		if !strings.Contains(tc.public, ":4789") {
			require.Zero(t, testing.AllocsPerRun(3, func() { r.read(n, got) }), "a heartbeat of %+v", tc)
		}
		r.read(apiNode("b", 2), overlay.Node{})
		require.Equal(t, []string{tc.addresses, tc.private},
			[]string{strings.Join(got.Addresses, " "), strings.Join(got.Private, " ")}, "%+v", tc)
	}
}

func TestSitesComeFromALabel(t *testing.T) {
	t.Parallel()
	const region = "topology.kubernetes.io/region"
	for label, site := range (values{"": "office", region: "north"}) {
		n, want := apiNode("a", 1), overlayNode("a", 1)
		a := newAPIServer(t, behavior{}, n.DeepCopy())
		r := start(t, a.config(), Options{SiteLabel: label})
		r.requireReplace(want)
		n.Labels, want.Site = values{SiteLabel: "office", region: "north"}, site
		a.Put(n.DeepCopy())
		r.requireUpsert(want)
		require.Equal(t, want, Convert(n, Options{SiteLabel: label}))
	}
	_, err := New(&rest.Config{Host: "https://192.0.2.1"}, Options{SiteLabel: "site=office"})
	require.ErrorContains(t, err, `site label "site=office": `)
}

func TestThePublicAddressIsAdvertisedOnce(t *testing.T) {
	d := newWriteFixture(t)
	d.Advertise(Advertisement{Node: "a", Public: "192.0.2.9", Addresses: []netip.Addr{netip.MustParseAddr("172.17.0.1")}})
	has := values{AddressAnnotation: "172.17.0.1"}
	for _, public := range []string{"", "none", "192.0.2.9"} {
		has[PublicAddressAnnotation] = public
		n := translated(has)
		n.ResourceVersion = strconv.Itoa(len(public) + 1)
		d.mirror.replaceNodes(n.ResourceVersion, n)
		sent, err := d.writeAnnotations(t.Context(), d.api, d.mirror)
		require.NoError(t, err)
		require.Equal(t, public != "192.0.2.9", sent)
		if sent {
			require.Equal(t, `/api/v1/nodes/a/status {"metadata":{"annotations":{"cnikit.io/public-address":"192.0.2.9"}}}`,
				<-d.got)
		}
	}
}

func TestAnotherSiteDoesNotEndALostNode(t *testing.T) {
	node := func(name string, i int, site string) *corev1.Node {
		n := apiNode(name, i)
		n.Labels = values{SiteLabel: site}
		n.Annotations = values{AddressAnnotation: "192.0.2." + strconv.Itoa(i) + ",172.16.0.1"}
		return n
	}
	m := newMirror(Options{})
	m.replaceNodes("9", node("a", 1, "x"), node("b", 2, "y"))
	m.replaceNodes("5", node("a", 1, "x"))
	require.Equal(t, []string{"b"}, m.lost())
	m.setNode(node("c", 3, "y"))
	require.Empty(t, m.lost())
}
