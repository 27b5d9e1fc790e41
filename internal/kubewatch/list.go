package kubewatch

import (
	"bufio"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	kubejson "k8s.io/apimachinery/pkg/util/json"
)

// magic precedes the envelope, a [runtime.Unknown], of each object in protobuf.
const magic = "k8s\x00"

// These are protobuf field numbers, which are part of the Kubernetes API.
const (
	envelopeType, envelopeObject = 1, 2
	listMeta, listItem           = 1, 2
)

// The wire types of protobuf.
const wireVarint, wireFixed64, wireBytes, wireFixed32 = 0, 1, 2, 5

const (
	maxHeader = 2 * binary.MaxVarintLen64 // of a field, in bytes
	maxItem   = 16 << 20                  // in bytes, like client-go's limit for a watch event
)

var (
	errProtobuf = errors.New("decode the list: the answer is incomplete, or is not valid protobuf")
	errJSON     = errors.New("decode the list: the answer is not a list in JSON")
)

// message is an object with a generated decoder for protobuf.
type message interface{ Unmarshal([]byte) error }

// A listReader reads a plain list object by object. client-go would hold three copies of the response, and the API
// server's watch cache ignores the page size.
type listReader struct {
	kind      string        // of the objects
	newObject func() Object // nil skips the objects
	visit     func(Object)

	body   *bufio.Reader
	meta   metav1.ListMeta
	buffer []byte
}

// read decodes a list in protobuf or JSON. A response that ends between two objects is an error.
func (l *listReader) read(body io.Reader) error {
	l.body = bufio.NewReader(body)
	read := l.readJSON
	if start, _ := l.body.Peek(len(magic)); string(start) == magic {
		read = l.readProtobuf
	}
	if err := read(); err != nil {
		return err
	}

	_, _ = l.body.Discard(maxItem) // HTTP/1 reuses the connection only if the whole body was read
	return nil
}

func (l *listReader) checkKind(kind string) error {
	// A CRD may choose any kind for its list. But a Status, or a proxy's answer, must never count as an empty list.
	anyList := l.kind == "" && kind != "Status" && l.meta.ResourceVersion != ""
	if kind != l.kind+"List" && !anyList {
		return fmt.Errorf("decode the list: the answer has the kind %q", kind)
	}
	return nil
}

// visitObject decodes one object, and passes it on.
func (l *listReader) visitObject(data []byte, unmarshal func([]byte, any) error) error {
	if l.newObject == nil {
		return nil
	}

	o := l.newObject()
	if err := unmarshal(data, o); err != nil {
		return fmt.Errorf("decode %s %q: %w", l.kind, o.GetName(), err)
	}
	l.visit(o)
	return nil
}

func (l *listReader) readJSON() error {
	d := json.NewDecoder(l.body)
	if err := expect(d, '{'); err != nil {
		return err
	}

	var kind string
	for d.More() {
		key, err := d.Token()
		switch key {
		case nil:
		case "kind":
			err = d.Decode(&kind)
		case "metadata":
			err = d.Decode(&l.meta)
		case "items":
			err = l.readJSONItems(d)
		default:
			err = d.Decode(new(json.RawMessage))
		}
		if err != nil {
			return err
		}
	}

	if err := expect(d, '}'); err != nil {
		return err
	}
	return l.checkKind(kind)
}

func (l *listReader) readJSONItems(d *json.Decoder) error {
	start, err := d.Token()
	if start == nil { // an error, or null for an empty list
		return err
	}
	if start != json.Delim('[') {
		return errJSON
	}

	for d.More() {
		if err := d.Decode((*json.RawMessage)(&l.buffer)); err != nil {
			return err
		}
		if err := l.visitObject(l.buffer, kubejson.Unmarshal); err != nil {
			return err
		}
	}
	return expect(d, ']')
}

func expect(d *json.Decoder, want json.Delim) error {
	got, err := d.Token()
	if err != nil {
		return fmt.Errorf("%w: %w", errJSON, err)
	}
	if got != want {
		return errJSON
	}
	return nil
}

// readProtobuf reads the envelope up to the field that contains the list, checks the kind, and then reads the list.
func (l *listReader) readProtobuf() error {
	_, _ = l.body.Discard(len(magic)) // cannot fail after Peek

	var typeMeta runtime.TypeMeta
	for {
		number, _, size, err := l.readFieldHeader()
		if err != nil {
			return err
		}
		if number == envelopeObject {
			if err := l.checkKind(typeMeta.Kind); err != nil {
				return err
			}
			return l.readProtobufItems(size)
		}

		value, err := l.readFieldValue(size)
		if err == nil && number == envelopeType {
			err = typeMeta.Unmarshal(value)
		}
		if err != nil {
			return err
		}
	}
}

// readProtobufItems reads the list's metadata and items, which take exactly left bytes.
func (l *listReader) readProtobufItems(left uint64) error {
	for left > 0 {
		number, head, size, err := l.readFieldHeader()
		if err != nil {
			return err
		}

		value, err := l.readFieldValue(size)
		switch {
		case err != nil:
		case uint64(head)+size > left:
			err = errProtobuf
		case number == listMeta:
			err = l.meta.Unmarshal(value)
		case number == listItem:
			err = l.visitObject(value, unmarshalProtobuf)
		}
		if err != nil {
			return err
		}
		left -= uint64(head) + size
	}
	return nil
}

func unmarshalProtobuf(data []byte, into any) error {
	m, ok := into.(message)
	if !ok {
		return errors.New("the answer is protobuf, which was not requested")
	}
	return m.Unmarshal(data)
}

// readFieldHeader reads the start of a protobuf field. It returns the field number, and the sizes of the header and of
// the value that follows.
func (l *listReader) readFieldHeader() (number uint64, head int, size uint64, _ error) {
	data, err := l.body.Peek(maxHeader)
	if err != nil && !errors.Is(err, io.EOF) {
		return 0, 0, 0, err
	}

	tag, head := binary.Uvarint(data)
	if head <= 0 {
		return 0, 0, 0, errProtobuf
	}

	// The tag's low three bits are the wire type, and the rest is the field number.
	switch value, n := binary.Uvarint(data[head:]); {
	case tag&7 == wireFixed64:
		size = 8
	case tag&7 == wireFixed32:
		size = 4
	case tag&7 == wireVarint && n > 0:
		size = uint64(n)
	case tag&7 == wireBytes && n > 0:
		head, size = head+n, value
	default:
		return 0, 0, 0, errProtobuf
	}

	_, _ = l.body.Discard(head) // cannot fail after Peek
	return tag >> 3, head, size, nil
}

// readFieldValue reads size bytes, which are valid until the next call.
func (l *listReader) readFieldValue(size uint64) ([]byte, error) {
	if size > maxItem {
		return nil, errProtobuf
	}

	l.buffer = slices.Grow(l.buffer[:0], int(size))[:size]
	_, err := io.ReadFull(l.body, l.buffer)
	return l.buffer, err
}
