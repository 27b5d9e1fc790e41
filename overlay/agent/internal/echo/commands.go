package echo

import (
	"context"
	"encoding/json"
	"flag"
	"io"
	"time"

	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
)

// Command returns the command echo.
func Command(stdout io.Writer) cli.Command {
	var listen, to, resolve string
	var api bool
	var timeout time.Duration

	return cli.Command{
		Name: "echo", Usage: "[flags]",
		About: "serve or try TCP connections, for the pods of kubectl cnikit test",
		Text: `
With -listen, returns whatever clients send, and exits after -timeout. Otherwise it connects to
each address of -to, exchanges small and full-size packets, looks up each name of -resolve, and
prints the results as JSON; a failed attempt is a result, not an error. It needs no privileges
and changes nothing on the node.`,
		Flags: func(f *cli.Flags) {
			f.Group(cli.OwnTitle, func(f *flag.FlagSet) {
				f.StringVar(&listen, "listen", "", "serve on these comma-separated `addresses`, such as :8080")
				f.StringVar(&to, "to", "", "connect to these comma-separated `addresses`, such as 10.244.1.5:8080")
				f.StringVar(&resolve, "resolve", "", "look up these comma-separated DNS `names`")
				f.BoolVar(&api, "api", false, "also try a TLS handshake with the API server in $KUBERNETES_SERVICE_HOST")
				f.DurationVar(&timeout, "timeout", 10*time.Second, "`duration` to serve, or to keep trying each step")
			})
		},
		Run: func(ctx context.Context, _ *cli.Flags) error {
			switch {
			case timeout <= 0:
				return cli.Invalid("-timeout", timeout.String(), "is not positive", "use a duration such as 10s")
			case (listen == "") == (to+resolve == "" && !api):
				return cli.Invalid("-listen", listen, "exactly one of server and client mode is required",
					"set -listen for a server, or -to, -resolve or -api for a client")
			case listen != "":
				return serve(ctx, text.List(listen), timeout)
			}

			results := tryAll(ctx, text.List(to), text.List(resolve), timeout)
			if api {
				results["api"] = tryAPI(ctx, timeout)
			}
			return json.NewEncoder(stdout).Encode(results)
		},
	}
}

// WaitCommand returns the command wait.
func WaitCommand() cli.Command {
	return cli.Command{
		Name:  "wait",
		About: "sleep until stopped, for the uninstall pods",
		Text: `
Sleeps until stopped, then exits with 0. It keeps a DaemonSet's pod running after its work is
done, because the image has no sleep command.`,
		Run: func(ctx context.Context, _ *cli.Flags) error {
			<-ctx.Done()
			return nil
		},
	}
}
