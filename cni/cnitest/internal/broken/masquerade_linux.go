package main

import (
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// masquerade creates a table with a rule that masquerades all packets.
func masquerade(name string) error {
	conn, err := nft.Open(nil, unix.NFPROTO_IPV4, name)
	if err != nil {
		return err
	}
	defer conn.Close()
	return conn.Update(nft.Table{}, nft.Table{Chains: map[string]nft.Chain{
		"postrouting": {Hook: nft.NAT(nft.Postrouting, 100), Rules: []nft.Rule{nft.NewRule("all", nft.Masquerade())}},
	}})
}

func unmasquerade(name string) error {
	conn, err := nft.Open(nil, unix.NFPROTO_IPV4, name)
	if err != nil {
		return err
	}
	defer conn.Close()
	return conn.Remove()
}
