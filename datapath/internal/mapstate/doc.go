// Package mapstate has the one rule by which the data of maps passes from a version of a program to the next:
//
//   - A map with the same definition is kept. Keys and values are compared by their BTF.
//   - A map with another number of entries is copied.
//   - Global variables keep their values by name.
//   - A map with timers is kept only if their callbacks and the maps that these use stay the same.
//   - Any other change is refused, unless the owner migrates or discards the map.
//
// [Carry] applies the rule. Its callers decide which maps belong together, and store each [Definition].
package mapstate
