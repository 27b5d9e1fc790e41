// Package crash interrupts a child process of a test before a step: a system call that can change files, maps or
// hook points. The package is only for tests on Linux, as root.
package crash
