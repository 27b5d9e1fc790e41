package nft

import "errors"

// These are NFPROTO_INET and NFPROTO_BRIDGE of linux/netfilter.h.
const familyInet, familyBridge = 1, 7

// LacksBridgeFamily reports whether the kernel refuses all tables of the bridge family. Any other failure, such as a
// missing capability, is no refusal.
func LacksBridgeFamily() bool { return lacksFamily(familyBridge) }

func lacksFamily(family byte) bool { return errors.Is(probe(family, Table{}), errors.ErrUnsupported) }

// ProbeFIB returns an error that matches [errors.ErrUnsupported] if the kernel lacks nft_fib_inet.
func ProbeFIB() error {
	lookup := Chain{Rules: []Rule{NewRule("", IsNot(DestType, 0, 0, 0, 0))}}
	return probe(familyInet, Table{Chains: map[string]Chain{"lookup": lookup}})
}

// probe is [Conn.Try] in the namespace of the calling thread.
func probe(family byte, content Table) error {
	c, err := Open(nil, family, "")
	if err != nil {
		return err
	}
	defer c.Close()
	return c.Try(content)
}
