#!/bin/sh
# Compiles bpf/ports.c, and writes the files ports_* into a directory, by default this one. "go generate" runs it.
set -eu

# bpf2go deletes its output if the code doesn't compile, so it writes elsewhere first.
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# <linux/bpf.h> needs <asm/types.h>, which Debian and Ubuntu keep in a directory for each architecture.
go run github.com/cilium/ebpf/cmd/bpf2go -go-package main -output-dir "$work" ports bpf/ports.c \
	-- -Wall -Werror -I"/usr/include/$(uname -m)-linux-gnu"

printf 'package main\n\n' >"$work/ports_sums.go"
sha256sum bpf/*.[ch] | sed 's|^|// generated from |' >>"$work/ports_sums.go"
cp "$work"/* "${1:-.}"
