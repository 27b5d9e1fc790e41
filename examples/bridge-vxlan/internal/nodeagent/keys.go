package nodeagent

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/wireguard"
)

func keyFlag(f *flag.FlagSet, path *string) {
	*path = ""
	f.Var((*filePath)(path), "wireguard-key-file", "private key `file`, which the agent creates (default: "+
		""+wireguard.DefaultKeyFile+", or wireguard-NETWORK.key there for another -network)")
}

// filePath is a flag value that resolves a relative path, as the SDK's flags do.
type filePath string

func (p *filePath) String() string { return string(*p) }

func (p *filePath) Set(s string) error {
	// An unexpanded ~ or variable, or a flag in place of the value, is a mistake. It stays as it is, and is refused later.
	if s == "" || filepath.IsAbs(s) || strings.ContainsAny(s[:1], "/~$-") {
		*p = filePath(s)
		return nil
	}

	dir, err := syscall.Getwd() // unlike $PWD, it has no symlinks that would change the meaning of ".."
	*p = filePath(filepath.Join(dir, s))
	return err
}

// keyFile returns the given path, or the network's default. Each network has its own key, because an agent that
// returns to VXLAN removes the file.
func keyFile(given, network string) string {
	switch {
	case given != "":
		return given
	case network == defaultNetwork:
		return wireguard.DefaultKeyFile
	}
	return filepath.Join(filepath.Dir(wireguard.DefaultKeyFile), "wireguard-"+filepath.Base(network)+".key")
}

// keyFlags select the key file for a command.
type keyFlags struct {
	network, file string
	set           *flag.FlagSet
}

func (k *keyFlags) define(f *flag.FlagSet) {
	k.set = f
	f.StringVar(&k.network, "network", "",
		"`name` of the network (default: the one on this node, else "+defaultNetwork+")")
	keyFlag(f, &k.file)
}

// path returns the key file that the flags select, or else that of this node's network.
func (k *keyFlags) path(ctx context.Context, call *agent.Invocation) (string, error) {
	if k.network == "" && k.file == "" {
		return k.findKeyFile(ctx, call)
	}

	path := keyFile(k.file, k.network)
	if !filepath.IsAbs(path) {
		return "", &cni.FieldError{
			Key: "-wireguard-key-file", Value: path, Reason: "is not an absolute path", Fix: "start it with a slash",
		}
	}
	return path, nil
}

// keyFilePage is the private page on which the agent names its key file, also before it uses WireGuard.
const keyFilePage = "/wireguard-key-file"

func (t *tunnel) serveKeyFile(w http.ResponseWriter, _ *http.Request) {
	_ = json.NewEncoder(w).Encode(t.encrypted.KeyFile) // the client reports an incomplete answer
}

// findKeyFile asks the running agent for its key file. The default would be wrong after a migration, which keeps
// flannel's network name.
func (k *keyFlags) findKeyFile(ctx context.Context, call *agent.Invocation) (string, error) {
	var path string
	err := call.Get(ctx, keyFilePage, &path)
	if err == nil || ctx.Err() != nil {
		return path, err
	}

	// If the flags name one agent, a guess could pick another network's key.
	namesAgent := false
	k.set.Visit(func(f *flag.Flag) { namesAgent = namesAgent || f.Name == "socket" || f.Name == "status-file" })
	if namesAgent {
		return "", fmt.Errorf("%w; or set -network", err)
	}
	return keyFileOfHost()
}

// keyFileOfHost takes the network's name from the tunnel devices, or after a reboot looks for an existing key.
func keyFileOfHost() (string, error) {
	paths := keyFilesOfDevices()
	if len(paths) == 0 {
		paths, _ = filepath.Glob(filepath.Join(filepath.Dir(wireguard.DefaultKeyFile), "wireguard*.key")) // a valid pattern
	}

	switch {
	case len(paths) == 0 || slices.Contains(paths, wireguard.DefaultKeyFile):
		return wireguard.DefaultKeyFile, nil
	case len(paths) > 1:
		return "", fmt.Errorf("this node has several networks, with the keys %s; set -network", strings.Join(paths, ", "))
	}
	return paths[0], nil
}

// keyFilesOfDevices returns the key file of each network that has a tunnel device on this host.
func keyFilesOfDevices() (paths []string) {
	ns, err := netif.Current()
	if err != nil {
		return nil
	}
	defer ns.Close()

	links, _ := ns.Links() // the existing keys are the next clue
	for _, link := range links {
		for _, backend := range []string{byVXLAN, byWireGuard} {
			if network, ours := strings.CutPrefix(link.Alias, "cnikit "+backend+" "); ours {
				paths = append(paths, keyFile("", network))
			}
		}
	}

	slices.Sort(paths)
	return slices.Compact(paths)
}

func publicKeyCommand() agent.Command {
	var k keyFlags
	return agent.Command{
		Name:  "public-key",
		About: "print this node's WireGuard public key",
		Help: `
Prints this node's public key (the next one during a rotation), and creates the private key if
there is none. An agent with -advertise publishes it automatically. With -source file, put it
into the node's "data" as "` + wireguard.PublicKeyData + `".`,
		Flags: k.define,
		Execute: func(ctx context.Context, call *agent.Invocation) error {
			path, err := k.path(ctx, call)
			if err != nil {
				return err
			}

			keys, err := wireguard.MakeKey(path)
			if err != nil {
				return err
			}
			_, err = fmt.Fprintln(call.Stdout, keys.Published())
			return err
		},
	}
}

func rotateKeyCommand() agent.Command {
	var k keyFlags
	var limit time.Duration
	return agent.Command{
		Name:  "rotate-key",
		About: "rotate this node's WireGuard key",
		Help: `
Creates the next private key, prints its public key, and waits until the running agent uses it.
The agent switches once its source has that key, so the old one stays in use while the API
server is down. With -source file, put the printed key into every node's file. Until the switch,
repeating the command prints the same key.`,
		Flags: func(f *flag.FlagSet) {
			k.define(f)
			f.DurationVar(&limit, "wait", time.Minute,
				"fail if the agent has not switched within this `duration`; 0: do not wait")
		},
		Execute: func(ctx context.Context, call *agent.Invocation) error {
			path, err := k.path(ctx, call)
			if err != nil {
				return err
			}
			if limit < 0 {
				return &cni.FieldError{Key: "-wait", Value: limit.String(), Reason: "is negative", Fix: "use one such as 1m, or 0"}
			}

			return rotateKey(ctx, path, limit, call.Stdout)
		},
	}
}

// rotateKey creates the next key, prints its public key, and waits up to limit for the agent to switch to it. With a
// limit of 0 it does not wait.
func rotateKey(ctx context.Context, path string, limit time.Duration, stdout io.Writer) error {
	if _, err := wireguard.ReadKeys(path); errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%s does not exist, so this node does not use WireGuard; "+
			"if it does, set -network or -wireguard-key-file to the agent's value", path)
	}

	keys, err := wireguard.Rotate(path)
	if err != nil {
		return err
	}
	if _, err := fmt.Fprintln(stdout, keys.Next); err != nil || limit == 0 {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for again := time.Tick(50 * time.Millisecond); ; {
		if stored, err := wireguard.ReadKeys(path); err != nil || stored.Current == keys.Next {
			return err
		}
		select {
		case <-again:
		case <-ctx.Done():
			return errors.New("the old key is still in use; " +
				`the agent switches once it is running and sees the new key in its node's record; see "cnikit-agent status"`)
		}
	}
}
