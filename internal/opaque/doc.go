// Package opaque hides a reconcile.Table from the importers of the package that owns it.
//
// Go compiles a generic type's methods again in every package that can reach the type, even through private fields. The
// tables behind a node agent would add several seconds to the build of each feature, test and program.
package opaque
