package kubewatch

import (
	"cmp"
	"fmt"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation"
)

// A Prefix is the domain in the keys of a network's annotations and conditions. The empty one is [DefaultPrefix].
type Prefix string

const (
	// DefaultPrefix is the prefix of the reference network.
	DefaultPrefix = "cnikit.io"
	// AddressCondition is the Pod condition in which the agent publishes the pod IPs.
	AddressCondition = DefaultPrefix + "/Addresses"
)

// IsDefault reports whether the keys are those of the reference network.
func (p Prefix) IsDefault() bool { return p == "" || p == DefaultPrefix }

// Key returns a key of the reference network, such as "data.cnikit.io/publicKey", with this prefix.
func (p Prefix) Key(key string) string {
	return strings.Replace(key, DefaultPrefix, cmp.Or(string(p), DefaultPrefix), 1)
}

// Validate returns an error if the API server would refuse the keys, or if they would be another network's data.
func (p Prefix) Validate() error {
	const data = "data."
	switch {
	case len(validation.IsDNS1123Subdomain(p.Key(data+DefaultPrefix))) > 0:
		return fmt.Errorf("AnnotationPrefix=%q: is not a DNS name of at most %d characters; "+
			"write it like mynet.example.com, in lower case and without a slash",
			p, validation.DNS1123SubdomainMaxLength-len(data))
	case strings.HasPrefix(string(p), data):
		return fmt.Errorf("AnnotationPrefix=%q: is reserved for the backend data of the prefix %s; change its first label",
			p, p[len(data):])
	}
	return nil
}
