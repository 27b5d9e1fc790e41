// Package opaque has interfaces for values that the importers of a public package must not see.
//
// A [Table] hides a reconcile.Table. Go compiles a generic type's methods again in every package that can reach the
// type, even through private fields. The tables behind a node agent would add several seconds to the build of each
// feature, test and program.
//
// A [Simulation] passes from package policy to the agent.
package opaque
