//go:build !linux

package fromskel

import (
	"io"
	"math"
	"os"
)

// redirect replaces os.Stdout by a file until restore returns the text.
func redirect() (restore func() []byte, err error) {
	file, err := os.CreateTemp("", "stdout")
	if err != nil {
		return nil, err
	}

	stdout := os.Stdout
	os.Stdout = file

	return func() []byte {
		os.Stdout = stdout
		printed, _ := io.ReadAll(io.NewSectionReader(file, 0, math.MaxInt64))
		_ = file.Close()
		_ = os.Remove(file.Name())
		return printed
	}, nil
}
