package state

import (
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/names"
)

const (
	maxName    = 255 // bytes in the name of a file
	maxNetwork = 128 // leaves room for a hash and the random part of a temporary name
)

// header is the store's part of a file. The members of the value follow in the same object.
type header struct {
	Version    int             `json:"version"`
	Attachment *cni.Attachment `json:"cnikit.attachment,omitempty"` // only if the name of the file is a hash
}

// check rejects a relative directory, and a network name that could escape the directory.
func (s *Store[T]) check() error {
	if !filepath.IsAbs(s.options.Dir) {
		return fmt.Errorf("the state directory %q is not absolute; use one under /run", s.options.Dir)
	}
	if reason := names.Identifier(s.network); reason != "" {
		return &cni.FieldError{Key: "name", Value: s.network, Reason: reason}
	}
	return nil
}

// path returns the file of the request's attachment.
func (s *Store[T]) path() (string, error) {
	if err := s.check(); err != nil {
		return "", err
	}
	if reason := names.Identifier(s.attachment.ContainerID); reason != "" {
		return "", cni.Errorf(cni.CodeInvalidEnvironment, "CNI_CONTAINERID=%q %s", s.attachment.ContainerID, reason)
	}
	if reason := names.Interface(s.attachment.IfName); reason != "" {
		return "", cni.Errorf(cni.CodeInvalidEnvironment, "CNI_IFNAME=%q %s", s.attachment.IfName, reason)
	}

	return filepath.Join(s.options.Dir, fileName(s.network, s.attachment)), nil
}

// fileName is unambiguous, because the names of networks and containers contain neither '@' nor '#'.
func fileName(network string, a cni.Attachment) string {
	if name := network + "@" + a.ContainerID + "@" + a.IfName; len(name) <= maxName {
		return name
	}
	return hashedName(network, a)
}

func hashedName(network string, a cni.Attachment) string {
	return short(network) + "@" + hash(a.ContainerID+"@"+a.IfName)
}

func temporaryPrefix(network string, a cni.Attachment) string {
	return "." + hashedName(network, a) + "-"
}

func short(network string) string {
	if len(network) <= maxNetwork {
		return network
	}
	return hash(network)
}

func hash(text string) string { return fmt.Sprintf("#%x", sha256.Sum256([]byte(text))) }

// ofNetwork reports whether a file name, plain or hashed, belongs to the network.
func ofNetwork(network, name string) bool {
	first, _, ok := strings.Cut(name, "@")
	return ok && (first == network || first == short(network))
}

func missing(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR)
}

// encode returns the content of the attachment's file.
func (s *Store[T]) encode(value T) ([]byte, error) {
	body, err := json.Marshal(value)
	if err != nil {
		return nil, err
	}

	var members map[string]json.RawMessage
	if json.Unmarshal(body, &members) != nil || members == nil {
		return nil, fmt.Errorf("%T is not a JSON object; put it into a struct", value)
	}
	for key := range members {
		if strings.EqualFold(key, "version") { // encoding/json ignores the case
			return nil, fmt.Errorf("%T has the field %q, which the store reserves; rename it", value, key)
		}
	}

	h := header{Version: s.options.Version}
	if fileName(s.network, s.attachment) == hashedName(s.network, s.attachment) {
		h.Attachment = &s.attachment
	}
	head, err := json.Marshal(h)
	if err != nil || len(members) == 0 {
		return head, err
	}

	// Splice the two objects: the header's closing brace and the body's opening brace become a comma.
	head = append(head[:len(head)-1], ',')
	return append(head, body[1:]...), nil
}

// read returns the value in a file, and its attachment.
func (s *Store[T]) read(path string) (value T, a cni.Attachment, err error) {
	content, err := os.ReadFile(path)
	if missing(err) {
		err = fmt.Errorf("%s: %w", path, fs.ErrNotExist)
	}
	if err != nil {
		return value, a, fmt.Errorf("load state: %w", err)
	}

	h := &header{Version: 1}
	if err := json.Unmarshal(content, &h); err != nil || h == nil || h.Version < 1 {
		return value, a, fmt.Errorf("%s: %w", path, ErrDamaged)
	}
	if parts := strings.SplitN(filepath.Base(path), "@", 3); len(parts) == 3 { // NETWORK@CONTAINER@IFNAME
		h.Attachment = &cni.Attachment{ContainerID: parts[1], IfName: parts[2]}
	}

	var decoded T
	switch {
	case h.Attachment == nil:
		err = errors.New("it does not name its attachment")
	case h.Version == s.options.Version:
		err = json.Unmarshal(withoutHeader(content), &decoded)
	case h.Version < s.options.Version && s.options.Upgrade != nil:
		decoded, err = s.options.Upgrade(h.Version, content)
	default:
		return value, a, fmt.Errorf("%s: version %d %w", path, h.Version, ErrVersion)
	}
	if err != nil {
		return value, a, fmt.Errorf("%s: %w: %v", path, ErrDamaged, err) //nolint:errorlint // it must match only one case
	}
	return decoded, *h.Attachment, nil
}

// withoutHeader strips the header's keys, which would otherwise become entries if T is a map.
func withoutHeader(content []byte) []byte {
	var members map[string]json.RawMessage
	_ = json.Unmarshal(content, &members) // read has decoded the content as an object
	delete(members, "version")
	delete(members, "cnikit.attachment")
	content, _ = json.Marshal(members) // valid, as it was decoded
	return content
}
