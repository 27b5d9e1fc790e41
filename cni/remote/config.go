package remote

import (
	"cmp"
	"encoding/json"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/ordered"
)

const (
	agentKey = "agent"

	defaultWait       = 5 * time.Second
	defaultTimeout    = time.Minute // half of the kubelet's limit, which leaves time to undo
	defaultQueueLimit = 4096
)

// withConfig returns the client with defaults and the configuration's "agent" object applied. A cleanup must
// not be refused, so it ignores invalid values, except for the socket.
func (c Client) withConfig(object json.RawMessage, cleanup bool) (Client, error) {
	c.Wait = cmp.Or(max(c.Wait, 0), defaultWait)
	c.Timeout = cmp.Or(max(c.Timeout, 0), defaultTimeout)
	c.QueueLimit = cmp.Or(max(c.QueueLimit, 0), defaultQueueLimit)

	members, err := ordered.Parse(object)
	if err != nil && object != nil {
		return c, &cni.FieldError{
			Key: agentKey, Value: object, Reason: "is not an object", Fix: `write {"socket": "/path/of/the/socket"}`,
		}
	}

	for _, m := range members {
		changed := c
		switch want, ok := changed.set(m); {
		case ok:
			c = changed
		case !cleanup || m.Key == "socket":
			return c, &cni.FieldError{
				Key: agentKey + "." + m.Key, Value: m.Value, Reason: "is not " + want, Fix: "correct it, or omit it",
			}
		}
	}

	if !filepath.IsAbs(c.Socket) {
		return c, &cni.FieldError{
			Key: agentKey + ".socket", Value: c.Socket, Reason: "is not an absolute path",
			Fix: "set it to the node agent's socket",
		}
	}
	return c, nil
}

// set applies one key of the "agent" object. ok reports whether the value is valid, and want describes valid
// values. Unknown keys are ignored, because they may be for a later version.
func (c *Client) set(m ordered.Member) (want string, ok bool) {
	const duration = `a positive duration such as "5s"`
	switch m.Key {
	case "socket":
		return "a string", json.Unmarshal(m.Value, &c.Socket) == nil
	case "wait":
		return duration, readDuration(m.Value, &c.Wait)
	case "timeout":
		return duration, readDuration(m.Value, &c.Timeout)
	case "queueLimit":
		return "a positive whole number", json.Unmarshal(m.Value, &c.QueueLimit) == nil && c.QueueLimit > 0
	case "vital":
		return "true or false", json.Unmarshal(m.Value, &c.Vital) == nil
	case "gate", "skipMTU": // the handlers read them
		return "true or false", json.Unmarshal(m.Value, new(bool)) == nil
	case "annotations": // They are read for the record.
		return "a list of keys", json.Unmarshal(m.Value, new([]string)) == nil
	case "env":
		c.Env = nil // the decoder would write into the caller's slice
		return "a list of names", json.Unmarshal(m.Value, &c.Env) == nil
	}
	return "", true
}

func readDuration(value json.RawMessage, d *time.Duration) bool {
	var text string
	err := json.Unmarshal(value, &text)
	if err == nil {
		*d, err = time.ParseDuration(text)
	}
	return err == nil && *d > 0
}

// filterEnv returns the environment variables that the agent may get. libcni passes the W3C trace context in two
// variables, which belong together. Its third, BAGGAGE, can hold any data of the caller, so it needs an entry in Env.
func (c Client) filterEnv(env []string) []string {
	return slices.DeleteFunc(slices.Clone(env), func(entry string) bool {
		name, _, _ := strings.Cut(entry, "=")
		return name != "TRACEPARENT" && name != "TRACESTATE" && !slices.Contains(c.Env, name)
	})
}
