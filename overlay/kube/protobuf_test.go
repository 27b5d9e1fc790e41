package kube

import (
	"bytes"
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/rest"
)

// FuzzDecodeNode compares with the generated decoder.
func FuzzDecodeNode(f *testing.F) {
	n := realNode(1)
	n.ResourceVersion, n.Annotations[TunnelAnnotation] = "7", "vni=7"
	n.Status.Conditions[2].Type = corev1.NodeNetworkUnavailable
	seed, err := n.Marshal()
	require.NoError(f, err)
	f.Add(seed)
	later := append([]byte("\x78\x81\x01\x7d1234\x7912345678"), seed...) // unknown fields of the other wire types
	f.Add(later)
	f.Add([]byte("\x0a\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"))
	f.Fuzz(func(t *testing.T, data []byte) {
		lean, err := decodeNode(data)
		var whole corev1.Node
		if whole.Unmarshal(data) != nil {
			return
		}
		if !bytes.Equal(data, later) { // the generated decoder also accepts groups and overlong numbers
			data, _ = whole.Marshal()
			lean, err = decodeNode(data)
		}
		require.NoError(t, err)
		r := reader{annotation: AddressAnnotation}
		want, _ := r.strip(&whole)
		got, _ := r.strip(lean)
		require.Equal(t, want, got)
		require.Empty(t, lean.Status.Images)
	})
}

// A part of a list would delete the other Nodes.
func TestACutListIsAnError(t *testing.T) {
	c, err := newConnection(&rest.Config{Host: "http://127.0.0.1"}, slog.New(slog.DiscardHandler))
	require.NoError(t, err)
	codecs := c.config.NegotiatedSerializer
	for _, mime := range []string{runtime.ContentTypeProtobuf, runtime.ContentTypeJSON} {
		info, _ := runtime.SerializerInfoForMediaType(codecs.SupportedMediaTypes(), mime)
		encode := func(o runtime.Object) []byte {
			return []byte(runtime.EncodeOrDie(codecs.EncoderForVersion(info.Serializer, corev1.SchemeGroupVersion), o))
		}
		data := encode(&corev1.NodeList{ListMeta: metav1.ListMeta{Continue: "next"}, Items: []corev1.Node{*apiNode("a", 1), *apiNode("b", 2)}})
		for size := range len(data) + 1 {
			list, err := readList(bytes.NewReader(data[:size]), c.decoder)
			if err == nil || size == len(data) {
				require.NoError(t, err)
				require.Len(t, list.Items, 2)
				require.Len(t, list.Items[1].Status.Addresses, 2)
				require.Equal(t, "next", list.Continue)
			}
		}
		_, err = readList(bytes.NewReader(encode(&corev1.PodList{})), c.decoder)
		require.ErrorContains(t, err, "PodList")
	}
}
