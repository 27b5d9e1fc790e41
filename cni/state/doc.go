// Package state keeps a value for each attachment on disk, for a plugin whose DEL needs more than the configuration and
// prevResult: the old value of a setting, the former name of a device. A result cannot carry such data, because
// runtimes drop its unknown keys, and GC does not get a result.
//
// A plugin writes one function that reverts an ADD from the value, [Options].Release, and calls a method of [Store] for
// each command:
//
//	ADD     Save, before the first change; a failed ADD then releases the value
//	CHECK   Load
//	DEL     Delete
//	GC      Sweep
//	STATUS  Status
//
// Each value is a JSON object with a member "version", in a file of mode 0600 with the name NETWORK@CONTAINER@INTERFACE
// (a hash, if that is too long). After a kill or a power loss the file has the old or the new value. The store does not
// lock: a runtime serializes the calls for one container, and runs GC alone.
//
// The [chained-plugin] example uses a store to restore sysctls.
//
// [chained-plugin]: https://github.com/cnikit/cnikit/tree/main/examples/chained-plugin
package state
