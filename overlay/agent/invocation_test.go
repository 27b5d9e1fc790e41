package agent

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
)

func TestAFeatureAddsACommandWithArguments(t *testing.T) {
	for line, want := range map[string]struct {
		code   int
		output string
	}{
		"trace a b":                   {0, "[a b] false"},
		"trace -loud a b":             {2, "[a b] true"},
		"trace a -loud b":             {2, "[a b] true"},
		"trace a b -loud":             {2, "[a b] true"},
		"trace a":                     {1, "argument TO: is missing"},
		"trace a b c":                 {1, `argument "c": is unexpected after FROM TO`},
		"trace a b -quiet":            {1, "not defined: -quiet"},
		"trace a b -status-file=/etc": {1, "a file under /run"},
		"help trace":                  {0, "trace [flags] FROM TO\n"},
	} {
		var loud bool
		trace := Command{
			Name: "trace", Arguments: []string{"FROM", "TO"},
			Flags: func(f *flag.FlagSet) { f.BoolVar(&loud, "loud", false, "") },
			Execute: func(_ context.Context, i *Invocation) error {
				fmt.Fprintln(i.Stdout, i.Arguments, loud)
				if loud {
					return Findings("it is loud")
				}
				return nil
			},
		}

		var output strings.Builder
		c := Config{Features: []Feature{{Commands: []Command{trace}}}}
		assert.Equal(t, want.code, Execute(t.Context(), c, strings.Fields(line), &output, &output), line)
		assert.Contains(t, output.String(), want.output, line)
	}
}

func TestACommandOfTheProgramReplacesTheOneOfAFeature(t *testing.T) {
	says := func(text string) []Command {
		return []Command{{Name: "trace", Run: func(context.Context, io.Writer) error { return errors.New(text) }}}
	}

	var output strings.Builder
	c := Config{Program: "p", Features: []Feature{{Commands: says("feature")}}, Commands: says("program")}
	Execute(t.Context(), c, []string{"trace"}, &output, &output)
	assert.Equal(t, "p: program\n", output.String())
}
