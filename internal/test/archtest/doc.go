// Package archtest tests the architecture in the source tree: the allowed imports, the
// modules that an importer's executable contains, the promises of go.mod, that only
// internal/kernel/nl configures the kernel's network, that packages have an introduction and an
// example, and that Go code in documents compiles. Linters check the rest: see .golangci.yml.
//
// The import table is in table_test.go with a reason per row; docs/architecture.md shows it,
// and
//
//	go test ./internal/test/archtest -update
//
// writes it there. A package without a row fails: add one before its first import.
package archtest
