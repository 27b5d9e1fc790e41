package kubewatch

import (
	"bytes"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
)

// encodings returns an object in protobuf and in JSON.
func encodings(t testing.TB, o runtime.Object) (all [][]byte) {
	scheme := runtime.NewScheme()
	require.NoError(t, corev1.AddToScheme(scheme))
	codecs := serializer.NewCodecFactory(scheme).WithoutConversion()
	for _, mime := range []string{runtime.ContentTypeProtobuf, runtime.ContentTypeJSON} {
		info, _ := runtime.SerializerInfoForMediaType(codecs.SupportedMediaTypes(), mime)
		all = append(all,
			[]byte(runtime.EncodeOrDie(codecs.EncoderForVersion(info.Serializer, corev1.SchemeGroupVersion), o)))
	}
	return all
}

func readPods(data []byte) (*corev1.PodList, error) {
	list := &corev1.PodList{}
	l := listReader{
		kind: "Pod", newObject: func() Object { return &corev1.Pod{} },
		visit: func(o Object) { list.Items = append(list.Items, *o.(*corev1.Pod)) },
	}
	err := l.read(bytes.NewReader(data))
	list.ListMeta = l.meta
	return list, err
}

func twoPods() *corev1.PodList {
	return &corev1.PodList{ListMeta: metav1.ListMeta{ResourceVersion: "7", Continue: "next"}, Items: []corev1.Pod{
		{ObjectMeta: metav1.ObjectMeta{Name: "a", Labels: map[string]string{"app": "db"}}},
		{ObjectMeta: metav1.ObjectMeta{Name: "b"}, Spec: corev1.PodSpec{NodeName: "n"}},
	}}
}

// A part of a list would delete the other objects.
func TestACutListIsAnError(t *testing.T) {
	for _, data := range encodings(t, twoPods()) {
		for size := range len(data) + 1 {
			list, err := readPods(data[:size])
			if err == nil || size == len(data) {
				require.NoError(t, err)
				require.Equal(t, twoPods(), list)
			}
		}
	}
}

func TestOtherAnswersAreErrors(t *testing.T) {
	for _, data := range encodings(t, &corev1.NodeList{}) {
		_, err := readPods(data)
		require.ErrorContains(t, err, `has the kind "NodeList"`)
	}
	for _, text := range []string{
		"", "<html>", "[]", "{}", `{"kind":"PodList","items":{}}`, `{"kind":"PodList","items":[{"spec":7}]}`,
	} {
		_, err := readPods([]byte(text))
		require.Error(t, err, text)
	}
}

func TestAnEmptyListIsComplete(t *testing.T) {
	for _, data := range encodings(t, &corev1.PodList{}) {
		list, err := readPods(data)
		require.NoError(t, err)
		require.Empty(t, list.Items)
	}
}

// Otherwise the memory for a list would depend on the size of all its objects.
func TestObjectsArePassedOnBeforeTheListIsRead(t *testing.T) {
	list := &corev1.PodList{Items: make([]corev1.Pod, 100)}
	for i := range list.Items {
		list.Items[i].Name = strings.Repeat("x", 10_000)
	}
	for _, data := range encodings(t, list) {
		body, seen := bytes.NewReader(data), 0
		l := listReader{kind: "Pod", newObject: func() Object { return &corev1.Pod{} }, visit: func(Object) {
			seen++
			require.Less(t, len(data)-body.Len(), (seen+5)*10_200)
		}}
		require.NoError(t, l.read(body))
		require.Equal(t, 100, seen)
	}
}

// FuzzReadList compares with the generated decoder.
func FuzzReadList(f *testing.F) {
	seed, err := twoPods().Marshal()
	require.NoError(f, err)
	later := append([]byte("\x78\x81\x01\x7d1234\x7912345678"), seed...) // unknown fields of the other wire types
	f.Add(seed)
	f.Add(later)
	f.Add([]byte("\x0a\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"))
	f.Fuzz(func(t *testing.T, data []byte) {
		read := func(list []byte) (*corev1.PodList, error) {
			envelope, err := (&runtime.Unknown{
				TypeMeta: runtime.TypeMeta{Kind: "PodList"}, Raw: append([]byte{}, list...),
			}).Marshal()
			require.NoError(t, err)
			return readPods(append([]byte(magic), envelope...))
		}
		_, _ = readPods(data)
		got, err := read(data)
		want := &corev1.PodList{}
		if want.Unmarshal(data) != nil {
			return
		}
		if !bytes.Equal(data, later) { // the generated decoder also accepts groups and overlong numbers
			data, _ = want.Marshal()
			want = &corev1.PodList{}
			require.NoError(t, want.Unmarshal(data))
			got, err = read(data)
		}
		require.NoError(t, err)
		require.Equal(t, want, got)
	})
}
