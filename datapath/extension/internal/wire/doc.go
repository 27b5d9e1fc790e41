// Package wire has the messages and gRPC services of the extension protocol. The services are not generated, because
// one has a name in Cilium's proto package, and a program cannot link two descriptors with the same name.
package wire
