package cli

import (
	"context"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
)

func TestOnlyABusyReadOnlyCommandIsCutShort(t *testing.T) {
	for name, c := range map[string]struct {
		readOnly bool
		busy     time.Duration // after its context has ended
		exits    []int
	}{
		"busy":       {true, time.Hour, []int{ExitFailed}},
		"responsive": {true, exitGrace / 2, nil},
		"cleans up":  {false, time.Hour, nil},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()

			run := func(ctx context.Context, _ *Flags) error {
				<-ctx.Done()
				time.Sleep(c.busy)
				return nil
			}
			var exits []int
			p := Program{Commands: []Command{{Name: "c", ReadOnly: c.readOnly, Run: run}}, Stderr: io.Discard}
			p.Exit = func(code int) { exits = append(exits, code) }

			p.Execute(ctx, nil)
			time.Sleep(time.Hour)
			synctest.Wait()
			assert.Equal(t, c.exits, exits, name)
		})
	}
}
