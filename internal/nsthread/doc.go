// Package nsthread lends a function a thread that it may move to another network namespace. It works on Linux only, and
// links only the standard library, so that package cni can use it. Other packages use internal/kernel/netns.
package nsthread
