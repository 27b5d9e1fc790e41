// Package crash interrupts a child process of a test before a step: a system call that can change files, maps or
// hook points. With KillAt the child kills itself. With StopAtSteps and Trace the test acts while the child waits.
// The package is only for tests on Linux, as root.
package crash
