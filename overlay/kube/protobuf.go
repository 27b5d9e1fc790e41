package kube

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
)

// Most of a Node is its images and managed fields. The functions here pass only the needed fields to the generated decoders,
// and read a list Node by Node, where client-go would hold the whole answer three times.

// magic precedes the envelope, a [runtime.Unknown], of each object in protobuf.
const magic = "k8s\x00"

// The numbers of fields, which are part of Kubernetes' API.
const (
	envelopeType, envelopeObject                                 = 1, 2
	listMeta, listItem                                           = 1, 2
	nodeMeta, nodeSpec, nodeStatus                               = 1, 2, 3
	metaName, metaUID, metaVersion, metaCreated, metaAnnotations = 1, 5, 6, 8, 12
	statusCondition, statusAddress                               = 4, 5
)

// The wire types of protobuf.
const wireVarint, wireFixed64, wireBytes, wireFixed32 = 0, 1, 2, 5

const (
	maxHeader = 2 * binary.MaxVarintLen64 // of a field, in bytes
	maxItem   = 16 << 20                  // in bytes, like client-go's limit for the event of a watch
)

var errProtobuf = errors.New("decode Nodes: the answer is incomplete, or is not valid protobuf")

// header parses the start of a field, and returns the sizes of the header and of the value behind it.
func header(data []byte) (number uint64, head int, size uint64, _ error) {
	tag, head := binary.Uvarint(data)
	if head <= 0 {
		return 0, 0, 0, errProtobuf
	}
	switch value, n := binary.Uvarint(data[head:]); {
	case tag&7 == wireFixed64:
		return tag >> 3, head, 8, nil
	case tag&7 == wireFixed32:
		return tag >> 3, head, 4, nil
	case tag&7 == wireVarint && n > 0:
		return tag >> 3, head, uint64(n), nil
	case tag&7 == wireBytes && n > 0:
		return tag >> 3, head + n, value, nil
	}
	return 0, 0, 0, errProtobuf
}

// eachField calls visit with each field of a message, with and without its header.
func eachField(message []byte, visit func(number uint64, field, value []byte) error) error {
	for len(message) > 0 {
		number, head, size, err := header(message)
		if err != nil || size > uint64(len(message)-head) {
			return errProtobuf
		}
		end := head + int(size)
		if err := visit(number, message[:end], message[head:end]); err != nil {
			return err
		}
		message = message[end:]
	}
	return nil
}

// decodeNode decodes the fields that [reader.strip] keeps. Unmarshal adds a field to the earlier ones.
func decodeNode(message []byte) (*corev1.Node, error) {
	n := &corev1.Node{}
	meta := func(number uint64, field, _ []byte) error {
		switch number {
		case metaName, metaUID, metaVersion, metaCreated, metaAnnotations:
			return n.ObjectMeta.Unmarshal(field)
		}
		return nil
	}
	status := func(number uint64, field, _ []byte) error {
		if number == statusAddress || number == statusCondition && bytes.Contains(field, []byte(corev1.NodeNetworkUnavailable)) {
			return n.Status.Unmarshal(field)
		}
		return nil
	}
	return n, eachField(message, func(number uint64, _, value []byte) error {
		switch number {
		case nodeMeta:
			return eachField(value, meta)
		case nodeSpec:
			return n.Spec.Unmarshal(value)
		case nodeStatus:
			return eachField(value, status)
		}
		return nil
	})
}

// leanCodecs decode the Nodes of a watch by decodeNode.
type leanCodecs struct{ runtime.NegotiatedSerializer }

// SupportedMediaTypes implements [runtime.NegotiatedSerializer].
func (c leanCodecs) SupportedMediaTypes() []runtime.SerializerInfo {
	infos := slices.Clone(c.NegotiatedSerializer.SupportedMediaTypes())
	for i, info := range infos {
		if info.MediaType == runtime.ContentTypeProtobuf {
			infos[i].Serializer = leanSerializer{info.Serializer}
		}
	}
	return infos
}

type leanSerializer struct{ runtime.Serializer }

// Decode implements [runtime.Decoder].
func (s leanSerializer) Decode(data []byte, defaults *schema.GroupVersionKind, into runtime.Object) (runtime.Object, *schema.GroupVersionKind, error) {
	var of runtime.TypeMeta
	var object []byte
	err := eachField(bytes.TrimPrefix(data, []byte(magic)), func(number uint64, _, value []byte) error {
		switch number {
		case envelopeType:
			return of.Unmarshal(value)
		case envelopeObject:
			object = value
		}
		return nil
	})
	if err != nil || into != nil || of.Kind != "Node" {
		return s.Serializer.Decode(data, defaults, into)
	}
	kind := of.GroupVersionKind()
	n, err := decodeNode(object)
	return n, &kind, err
}

// readList decodes a list of Nodes. other decodes an answer that is not protobuf.
func readList(body io.Reader, other runtime.Decoder) (*corev1.NodeList, error) {
	l := listReader{r: bufio.NewReader(body)}
	if start, _ := l.r.Peek(len(magic)); string(start) != magic {
		data, err := io.ReadAll(l.r)
		if err != nil {
			return nil, err
		}
		object, err := runtime.Decode(other, data)
		list, ok := object.(*corev1.NodeList)
		if err == nil && !ok {
			err = fmt.Errorf("decode Nodes: the answer is a %T", object)
		}
		return list, err
	}
	_, _ = l.r.Discard(len(magic)) // they are buffered
	size, err := l.envelope()
	if err != nil {
		return nil, err
	}
	return &l.list, l.items(size)
}

// A listReader reads a list in protobuf from a stream.
type listReader struct {
	r      *bufio.Reader
	list   corev1.NodeList
	buffer []byte
}

// envelope reads up to the list, and returns the size of the list.
func (l *listReader) envelope() (uint64, error) {
	var of runtime.TypeMeta
	for {
		number, _, size, err := l.header()
		switch {
		case err != nil:
			return 0, err
		case number == envelopeObject && of.Kind != "NodeList":
			return 0, fmt.Errorf("decode Nodes: the answer has the kind %q", of.Kind)
		case number == envelopeObject:
			return size, nil
		}
		value, err := l.value(size)
		if err == nil && number == envelopeType {
			err = of.Unmarshal(value)
		}
		if err != nil {
			return 0, err
		}
	}
}

// items reads exactly left bytes, so that an answer that ends between two Nodes is an error.
func (l *listReader) items(left uint64) error {
	for left > 0 {
		number, head, size, err := l.header()
		if err != nil {
			return err
		}
		value, err := l.value(size)
		switch {
		case err != nil:
		case uint64(head)+size > left:
			err = errProtobuf
		case number == listMeta:
			err = l.list.ListMeta.Unmarshal(value)
		case number == listItem:
			var n *corev1.Node
			n, err = decodeNode(value)
			l.list.Items = append(l.list.Items, *n)
		}
		if err != nil {
			return err
		}
		left -= uint64(head) + size
	}
	_, _ = l.r.Discard(maxItem) // the rest of the envelope; HTTP/1 reuses the connection only after the whole answer
	return nil
}

func (l *listReader) header() (number uint64, head int, size uint64, err error) {
	data, err := l.r.Peek(maxHeader)
	if err != nil && !errors.Is(err, io.EOF) {
		return 0, 0, 0, err
	}
	number, head, size, err = header(data)
	_, _ = l.r.Discard(head) // they are buffered
	return number, head, size, err
}

// value returns bytes that are valid until the next call.
func (l *listReader) value(size uint64) ([]byte, error) {
	if size > maxItem {
		return nil, errProtobuf
	}
	l.buffer = slices.Grow(l.buffer[:0], int(size))[:size]
	_, err := io.ReadFull(l.r, l.buffer)
	return l.buffer, err
}
