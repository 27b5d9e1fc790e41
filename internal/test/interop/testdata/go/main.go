// Command go replaces the go command in a guest, which cannot build programs: a suite
// builds a plugin before its specs, but does not execute it.
package main

func main() {}
