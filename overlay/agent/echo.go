package agent

import (
	"context"
	"encoding/json"
	"flag"
	"time"

	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/echo"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
)

func echoCommand(o *options) cli.Command {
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
			f.Group(ownTitle, func(f *flag.FlagSet) {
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
				return echo.Serve(ctx, text.List(listen), timeout)
			}

			results := echo.Try(ctx, text.List(to), text.List(resolve), timeout)
			if api {
				results["api"] = echo.TryAPI(ctx, timeout)
			}
			return json.NewEncoder(o.stdout).Encode(results)
		},
	}
}
