// Package kernels finds the Linux kernels of guests, and their modules.
//
// scripts/kernels.sh downloads them from Debian's archive into a cache that all checkouts
// of a user share. Hardware drivers and file systems are omitted. A kernel for arm64 comes
// with the programs that tests run.
package kernels
