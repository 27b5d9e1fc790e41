// Package archtest tests the architecture in the source tree: the layering rules in layers_test.go, the modules that
// an importer's executable contains, the promises of go.mod, that only internal/kernel/nl configures the kernel's
// network, that packages have an introduction and an example, that finding codes are documented, and that Go code in
// documents compiles. It also tests who owns the tree after "sudo make". Linters check the rest: see .golangci.yml.
package archtest
