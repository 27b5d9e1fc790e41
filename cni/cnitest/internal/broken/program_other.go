//go:build !linux

package main

import "errors"

func attachProgram(string, string) error { return errors.ErrUnsupported }
