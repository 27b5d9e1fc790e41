// Package ruleset builds and restores nftables tables whose rules are fixed, and whose data are elements of sets.
//
// Unlike [nft.Conn.Update], it never touches elements that it is not told about, so several processes can share a
// table. Package nat, the overlay filter and the policy guard describe their tables with it.
package ruleset
