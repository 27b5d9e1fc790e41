// Package wire has the parts that a plugin and its agent share: the form of requests, the private
// directory with the socket, and the queue of DELs. docs/sdk/talk-to-an-agent.md describes the formats.
//
// The two sides may be of different versions. A reader ignores unknown parameters, headers, keys and
// files, and a writer never changes the meaning of an existing one.
package wire
