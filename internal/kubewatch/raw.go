package kubewatch

import (
	"bytes"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	kubejson "k8s.io/apimachinery/pkg/util/json"
)

// A Raw is an object of any kind, of which only the metadata is decoded. The API server validates that part, so no
// object can fail a list or a watch. Watch it with a [Resource] that has no Kind.
type Raw struct {
	metav1.TypeMeta
	metav1.ObjectMeta
	JSON []byte // It is never changed.
}

// UnmarshalJSON implements [encoding/json.Unmarshaler].
func (r *Raw) UnmarshalJSON(data []byte) error {
	r.JSON = bytes.Clone(data)
	return kubejson.Unmarshal(data, &struct {
		Metadata *metav1.ObjectMeta `json:"metadata"`
	}{&r.ObjectMeta})
}

// DeepCopyObject implements [runtime.Object].
func (r *Raw) DeepCopyObject() runtime.Object {
	return &Raw{ObjectMeta: *r.ObjectMeta.DeepCopy(), JSON: r.JSON}
}

// rawSerializer decodes each kind that its scheme lacks as a [Raw].
type rawSerializer struct{ runtime.NegotiatedSerializer }

// DecoderToVersion implements [runtime.NegotiatedSerializer].
func (s rawSerializer) DecoderToVersion(d runtime.Decoder, version runtime.GroupVersioner) runtime.Decoder {
	return rawDecoder{s.NegotiatedSerializer.DecoderToVersion(d, version)}
}

type rawDecoder struct{ known runtime.Decoder }

// Decode implements [runtime.Decoder].
func (d rawDecoder) Decode(data []byte, defaults *schema.GroupVersionKind, into runtime.Object,
) (runtime.Object, *schema.GroupVersionKind, error) {
	object, kind, err := d.known.Decode(data, defaults, into)
	if !runtime.IsNotRegisteredError(err) {
		return object, kind, err
	}

	raw := &Raw{}
	return raw, kind, raw.UnmarshalJSON(data)
}
