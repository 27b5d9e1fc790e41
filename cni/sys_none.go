//go:build !unix || solaris || illumos || aix

package cni

import (
	"io/fs"
	"os"
	"os/exec"
)

// guardStdout returns standard output and redirects os.Stdout to standard error. Child
// processes and code below package os are not redirected.
func guardStdout() (*os.File, error) {
	stdout := os.Stdout
	os.Stdout = os.Stderr
	return stdout, nil
}

func ignoreBrokenPipes() {}

// isolate does not change the command: without process groups, the end of the context kills
// the process itself.
func isolate(*exec.Cmd) {}

func killGroup(*os.Process) {}

func unread(*os.File) []byte { return nil }

func executable(fs.FileInfo) bool { return true }

func executableSuffixes() []string { return []string{"", ".exe"} }
