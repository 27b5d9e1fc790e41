//go:build !linux

package neighbor

import "errors"

// This file has only the parts that portable code names. The Linux files document them.

func Protect(string, Port) error { return errors.ErrUnsupported }

func Remove(string) error { return errors.ErrUnsupported }

func Refused(string) ([]string, error) { return nil, errors.ErrUnsupported }
