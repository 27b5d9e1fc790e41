// Package mapstate defines the rule by which map data carries over from one version of a program to the next:
//
//   - A map with the same definition is kept. Keys and values are compared by their BTF.
//   - A map with a different MaxEntries is copied.
//   - Global variables keep their values by name.
//   - A map with timers is kept only if their callbacks and the maps that these use stay the same.
//   - Any other change is refused, unless the owner migrates or discards the map.
//
// [Carry] applies the rule. Its callers decide which maps belong together, and store each [Definition].
package mapstate
