package wire

import (
	"encoding/hex"
	"errors"
	"hash/fnv"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/ordered"
)

// These are the HTTP paths of an agent's services.
const (
	Plugin  = "/v1/plugin"
	IPAM    = "/v1/ipam"
	Notices = "/v1/notices"
	Node    = "/v1/node"

	queries = "/v1/query/"
)

// Query returns the HTTP path of a query.
func Query(name string) string { return queries + url.PathEscape(name) }

// SameRelease is the fix for a question or an answer that does not decode.
const SameRelease = "give the query the same types in plugin and agent, or finish the upgrade"

// These are the HTTP response statuses. All but StatusOK come with a CNI error document.
const (
	StatusOK        = 200
	StatusMalformed = 400
	StatusForbidden = 403
	StatusUnknown   = 404 // the agent does not have the service
	StatusFailed    = 422 // the error of a handler
	StatusLater     = 503 // the request was not served and may be sent again
)

// TimeoutHeader has the remaining time of a request in milliseconds.
const TimeoutHeader = "Cni-Timeout"

// MaxBody is the limit for a configuration and for an answer, in bytes.
const MaxBody = 16 << 20

// CodeRefused is server.CodeRefused, for plugins, which do not link that package.
const CodeRefused cni.Code = 102

// NodeFacts is the answer of the service [Node].
type NodeFacts struct {
	MTU int `json:"mtu,omitempty"`
}

// Request is an invocation for a service.
type Request struct {
	Service string
	cni.Invocation
}

// AsksOnly reports whether a request only asks for facts. It then needs no attachment, and waits for no other request.
func (r Request) AsksOnly() bool { return r.Service == Node || strings.HasPrefix(r.Service, queries) }

// Target returns the service and the variables as path and query of a URL.
func (r Request) Target() string {
	query := url.Values{"env": r.Env}
	for key, value := range map[string]string{
		"CNI_COMMAND": string(r.Command), "CNI_CONTAINERID": r.ContainerID, "CNI_NETNS": r.NetNS, "CNI_IFNAME": r.IfName,
		"CNI_ARGS": r.Args, "CNI_PATH": strings.Join(r.Path, string(filepath.ListSeparator)),
	} {
		if value != "" {
			query.Set(key, value)
		}
	}
	return r.Service + "?" + query.Encode()
}

// ParseRequest is the reverse of [Request.Target]. It refuses invalid variables.
func ParseRequest(target string, config []byte) (Request, error) {
	service, text, _ := strings.Cut(target, "?")
	query, err := url.ParseQuery(text)
	if err != nil {
		return Request{}, cni.Errorf(cni.CodeInvalidEnvironment, "read the variables of the request: %w", err)
	}

	r := Request{service, cni.Invocation{
		Command: cni.Command(query.Get("CNI_COMMAND")), ContainerID: query.Get("CNI_CONTAINERID"),
		NetNS:  query.Get("CNI_NETNS"),
		IfName: query.Get("CNI_IFNAME"), Args: query.Get("CNI_ARGS"), Path: filepath.SplitList(query.Get("CNI_PATH")),
		Env: query["env"], Config: config,
	}}
	if r.AsksOnly() {
		return r, nil
	}
	return r, r.Validate()
}

// Key returns the key of the request's attachment.
func (r Request) Key() Key {
	config, _ := ordered.Parse(r.Config) // the handler reports a fault
	return KeyOf(config.Fold("name").Text("name"), r.ContainerID, r.IfName)
}

// Key identifies an attachment by digests, because the names may be too long for a file name.
type Key struct{ Network, Attachment string }

// KeyOf returns the key of an attachment.
func KeyOf(network, containerID, ifName string) Key {
	return Key{digest(network), digest(containerID, ifName)}
}

// String returns the file name prefix for the attachment.
func (k Key) String() string { return k.Network + "." + k.Attachment }

// FilesByKey returns the paths in a directory whose names begin with a key and a dot, and end with the
// suffix. A missing directory is empty.
func FilesByKey(dir, suffix string) (map[Key][]string, error) {
	entries, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}

	files := map[Key][]string{}
	for _, e := range entries {
		parts := strings.SplitN(e.Name(), ".", 3)
		if len(parts) == 3 && len(parts[0]) == digestLength && len(parts[1]) == digestLength &&
			strings.HasSuffix(e.Name(), suffix) {
			key := Key{parts[0], parts[1]}
			files[key] = append(files[key], filepath.Join(dir, e.Name()))
		}
	}
	return files, err
}

const digestLength = 32

// digest is not cryptographic: the runtime chooses the names, and package crypto would slow the start
// of each plugin.
func digest(parts ...string) string {
	h := fnv.New128a()
	h.Write([]byte(strings.Join(parts, "\x00")))
	return hex.EncodeToString(h.Sum(nil))
}
