// Command noop is a plugin that reads its request and prints a constant, usual answer.
package main

import (
	"io"
	"os"
)

func main() {
	_, _ = io.Copy(io.Discard, os.Stdin)
	switch os.Getenv("CNI_COMMAND") {
	case "VERSION":
		_, _ = os.Stdout.WriteString(`{"cniVersion":"1.1.0","supportedVersions":["1.0.0","1.1.0"]}`)
	case "ADD":
		_, _ = os.Stdout.WriteString(
			`{"cniVersion":"1.1.0","interfaces":[{"name":"eth0","mac":"02:00:00:00:00:01","sandbox":"/run/netns/c"}],` +
				`"ips":[{"interface":0,"address":"10.0.0.2/24","gateway":"10.0.0.1"}],"routes":[{"dst":"0.0.0.0/0"}]}`)
	}
}
