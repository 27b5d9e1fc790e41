package cnitest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/wait"
)

// Scripted is a plugin with prepared answers that records its calls: the delegate of a tested plugin, or a
// plugin for a tested runtime. It is a [cni.Handler], for a [cni.Builtin]; [Scripted.Install] creates an
// executable. It is safe for concurrent use, except for changes of Replies.
type Scripted struct {
	// Replies are the answers by command. By default, VERSION returns all versions, ADD returns an error, and
	// every other command succeeds.
	Replies map[cni.Command]Reply

	mu    sync.Mutex
	calls []Call
	home  string // the directory with the executable's calls and replies; "" before Install
}

// Reply is one answer.
type Reply struct {
	Stdout string        // the document; an executable may print any text
	Stderr string        // printed only by an executable
	Exit   int           // exit status; if it is not 0, a handler returns Stdout as its error
	Delay  time.Duration // before the answer
	First  string        // shell command that an executable runs before it answers, such as the real plugin
}

// Call is one recorded call.
type Call struct {
	Command cni.Command
	Env     []string // "KEY=value", the whole environment of the process
	Stdin   []byte
}

// Getenv returns the value of a variable of the call.
func (c Call) Getenv(key string) (string, bool) {
	for _, entry := range c.Env {
		if value, ok := strings.CutPrefix(entry, key+"="); ok {
			return value, true
		}
	}
	return "", false
}

var _ cni.Handler = (*Scripted)(nil)

// Handle implements [cni.Handler].
func (s *Scripted) Handle(ctx context.Context, inv cni.Invocation) ([]byte, error) {
	s.mu.Lock()
	s.calls = append(s.calls, Call{Command: inv.Command, Env: environOf(inv), Stdin: slices.Clone(inv.Config)})
	s.mu.Unlock()

	reply := s.reply(inv.Command)
	if !wait.Sleep(ctx, reply.Delay) {
		return nil, cni.AsError(ctx.Err())
	}
	if reply.Exit == 0 {
		return []byte(reply.Stdout), nil
	}

	var e cni.Error
	if err := json.Unmarshal([]byte(reply.Stdout), &e); err != nil {
		return nil, cni.Errorf(cni.CodeInternal, "exit status %d: %s", reply.Exit, reply.Stdout)
	}
	return nil, &e
}

func environOf(inv cni.Invocation) []string {
	env := slices.Clone(inv.Env)
	for key, value := range map[string]string{
		"CNI_COMMAND": string(inv.Command), "CNI_CONTAINERID": inv.ContainerID, "CNI_NETNS": inv.NetNS,
		"CNI_IFNAME": inv.IfName, "CNI_ARGS": inv.Args, "CNI_PATH": strings.Join(inv.Path, string(os.PathListSeparator)),
	} {
		if value != "" {
			env = append(env, key+"="+value)
		}
	}
	slices.Sort(env)
	return env
}

func (s *Scripted) reply(command cni.Command) Reply {
	reply, ok := s.Replies[command]
	switch {
	case ok:
		return reply
	case command == cni.CommandVersion:
		doc, _ := json.Marshal(map[string]any{"cniVersion": "1.1.0", "supportedVersions": cni.SupportedVersions()}) // strings
		return Reply{Stdout: string(doc)}
	case command == cni.CommandAdd:
		return Reply{Stdout: `{"cniVersion": "1.0.0", "code": 100, "msg": "no reply to ADD is scripted"}`, Exit: 1}
	}
	return Reply{}
}

// Calls returns the calls so far. The calls of the executable are in the order of their start.
func (s *Scripted) Calls() ([]Call, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	calls := slices.Clone(s.calls)
	for i := 0; s.home != ""; i++ {
		dir := filepath.Join(s.home, "calls", fmt.Sprint(i))
		env, err := os.ReadFile(filepath.Join(dir, "env"))
		if errors.Is(err, os.ErrNotExist) {
			break
		}
		if err != nil {
			return nil, fmt.Errorf("read recorded call: %w", err)
		}
		stdin, err := os.ReadFile(filepath.Join(dir, "stdin"))
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			return nil, fmt.Errorf("read recorded call: %w", err)
		}

		call := Call{Env: strings.Split(strings.TrimRight(string(env), "\x00"), "\x00"), Stdin: stdin}
		command, _ := call.Getenv("CNI_COMMAND")
		call.Command = cni.Command(command)
		calls = append(calls, call)
	}
	return calls, nil
}

// script is a shell script, so that a test binary does not need a hook to serve as a plugin. It copies its
// environment from /proc, because a shell drops variables with unusual names.
const script = `#!/bin/sh
home='HOME'
PATH="/usr/bin:/bin:/usr/sbin:/sbin:$PATH"
n=0
while ! mkdir "$home/calls/$n" 2>/dev/null; do
	n=$((n+1))
	[ $n -lt 10000 ] || exit 99
done
cat >"$home/calls/$n/stdin"
cat /proc/$$/environ >"$home/calls/$n/env"
reply="$home/replies/$CNI_COMMAND"
[ -e "$reply.stderr" ] && cat "$reply.stderr" >&2
[ -e "$reply.first" ] && . "$reply.first"
[ -e "$reply.delay" ] && sleep "$(cat "$reply.delay")"
[ -e "$reply.stdout" ] && cat "$reply.stdout"
[ -e "$reply.exit" ] && exit "$(cat "$reply.exit")"
exit 0
`

// Install creates an executable with the given name in a directory that behaves as s does. Its recorded calls
// are stored beside it. It is a shell script and needs Linux. After a change of Replies, call Install again.
func (s *Scripted) Install(dir, name string) error {
	if err := s.install(dir, name); err != nil {
		return fmt.Errorf("install scripted plugin %s: %w", name, err)
	}
	return nil
}

// install writes the plugin's shell script to dir. A hidden directory next to it holds the replies and the recorded
// calls; installing again replaces the replies and keeps the calls.
func (s *Scripted) install(dir, name string) error {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return err
	}
	home := filepath.Join(dir, "."+name+".scripted")
	if strings.Contains(home, "'") {
		return fmt.Errorf("the path %s has a quote", home)
	}

	if err := os.RemoveAll(filepath.Join(home, "replies")); err != nil {
		return err
	}
	for _, sub := range []string{"calls", "replies"} {
		if err := os.MkdirAll(filepath.Join(home, sub), 0o755); err != nil {
			return err
		}
	}

	for _, command := range []cni.Command{
		cni.CommandAdd, cni.CommandDel, cni.CommandCheck, cni.CommandStatus, cni.CommandGC, cni.CommandVersion,
	} {
		if err := s.reply(command).write(filepath.Join(home, "replies", string(command))); err != nil {
			return err
		}
	}

	s.mu.Lock()
	s.home = home
	s.mu.Unlock()

	//nolint:gosec // an executable
	return os.WriteFile(filepath.Join(dir, name), []byte(strings.Replace(script, "HOME", home, 1)), 0o755)
}

// write writes a reply to files that the script reads.
func (r Reply) write(prefix string) error {
	parts := map[string]string{"stdout": r.Stdout, "stderr": r.Stderr, "first": r.First}
	if r.Exit != 0 {
		parts["exit"] = fmt.Sprint(r.Exit)
	}
	if r.Delay > 0 {
		parts["delay"] = fmt.Sprintf("%.3f", r.Delay.Seconds())
	}

	for part, content := range parts {
		if content == "" {
			continue
		}
		if err := os.WriteFile(prefix+"."+part, []byte(content), 0o600); err != nil {
			return err
		}
	}
	return nil
}
