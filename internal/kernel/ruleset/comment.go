package ruleset

import (
	"crypto/sha256"
	"encoding/hex"
)

// MaxNetwork is the maximum length of a network's name in a comment. nft(8) accepts comments of 128 bytes.
const MaxNetwork = 46

// Short returns a name, or a digest if the name is too long.
func Short(name string, most int) string {
	if len(name) <= most {
		return name
	}
	digest := sha256.Sum256([]byte(name))
	return hex.EncodeToString(digest[:16])
}
