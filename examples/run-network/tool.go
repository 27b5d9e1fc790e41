package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
)

// tool has the values of the flags, and one method for each command.
type tool struct {
	runner         chain.Runner
	pod            chain.Attachment
	confDir        string
	verbose        bool
	stdout, stderr io.Writer
}

func (t *tool) add(ctx context.Context, operands []string) error {
	list, err := t.attachment(operands, t.network)
	if err != nil {
		return err
	}

	for _, name := range slices.Sorted(maps.Keys(t.pod.Capabilities)) {
		if !slices.ContainsFunc(list.Plugins, func(p chain.Plugin) bool { return p.Capabilities[name] }) {
			fmt.Fprintf(t.stderr,
				"warning: -cap %s does not have an effect: correct the name, or add it to the \"capabilities\" of a plugin of %s\n",
				plain(name), list.Name)
		}
	}

	result, err := t.runner.Add(ctx, list, t.pod)
	if err != nil {
		return err
	}

	text, err := result.Encode(result.CNIVersion)
	if err == nil {
		_, err = fmt.Fprintf(t.stdout, "%s\n", text)
	}
	return err
}

func (t *tool) check(ctx context.Context, operands []string) error {
	list, err := t.attachment(operands, t.networkOrCached)
	if err != nil {
		return err
	}
	return t.runner.Check(ctx, list, t.pod)
}

func (t *tool) del(ctx context.Context, operands []string) error {
	list, err := t.attachment(operands, t.networkOrCached)
	if err != nil {
		return err
	}
	return t.runner.Del(ctx, list, t.pod)
}

func (t *tool) gc(ctx context.Context, operands []string) error {
	list, err := t.network(operands[0])
	if err != nil {
		return err
	}
	return t.runner.GCFunc(ctx, list, func(context.Context) ([]cni.Attachment, error) {
		return chain.LoadAttachments(operands[1])
	})
}

func (t *tool) status(ctx context.Context, operands []string) error {
	list, err := t.network(operands[0])
	if err != nil {
		return err
	}

	for _, plugin := range list.Plugins { // versions without STATUS do not run the plugins
		if _, err := cni.FindPlugin(plugin.Type, t.runner.Path); err != nil {
			return err
		}
	}

	if err := t.runner.Status(ctx, list); err != nil {
		return fmt.Errorf("%w (code %d)", err, cni.AsError(err).Code)
	}

	version, err := t.runner.Negotiate(ctx, list)
	switch {
	case err != nil:
	case version < "1.1.0":
		_, err = fmt.Fprintf(t.stdout, "%s uses CNI %s, which lacks STATUS; its plugins are installed, but were not asked\n",
			list.Name, version)
	default:
		_, err = fmt.Fprintf(t.stdout, "%s is ready, with CNI %s\n", list.Name, version)
	}
	return err
}

func (t *tool) list(_ context.Context, operands []string) (err error) {
	var list *chain.List // nil: all networks
	if len(operands) > 0 {
		if list, err = t.networkOrCached(operands[0]); err != nil {
			return err
		}
	}
	cached, err := t.runner.Cached(list)
	if err != nil {
		return err
	}

	table := tabwriter.NewWriter(t.stdout, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "NETWORK\tCONTAINER\tINTERFACE\tNETNS\tADDRESSES")
	for _, c := range cached {
		fmt.Fprintf(table, "%s\t%s\t%s\t%s\t%s\n",
			c.Network, c.ContainerID, plain(c.IfName), plain(c.NetNS), plain(addresses(c)))
	}
	return table.Flush()
}

func addresses(c chain.Cached) string {
	if c.Err != nil {
		return "(" + c.Err.Error() + ")"
	}
	var all []string
	for _, ip := range c.Result.IPs {
		all = append(all, ip.Address.String())
	}
	return strings.Join(all, ",")
}

func (t *tool) validate(ctx context.Context, files []string) error {
	var errs []error
	for _, file := range files {
		problems := t.runner.Validate(ctx, file)
		for _, p := range problems {
			fmt.Fprintln(t.stdout, plain(p.String()))
		}
		if slices.ContainsFunc(problems, func(p chain.Problem) bool { return !p.Warning }) {
			errs = append(errs, fmt.Errorf("%s is not valid", file))
		}
	}
	return errors.Join(errs...)
}

// attachment completes t.pod from the operands NETWORK CONTAINER [NETNS], and loads the network.
func (t *tool) attachment(operands []string, load func(string) (*chain.List, error)) (_ *chain.List, err error) {
	t.pod.ContainerID = operands[1]
	if len(operands) > 2 && operands[2] != "" {
		if t.pod.NetNS, err = filepath.Abs(operands[2]); err != nil { // the DEL may run in another directory
			return nil, err
		}
	}
	return load(operands[0])
}

// network loads a network by name, or from a file if the name contains a slash.
func (t *tool) network(name string) (*chain.List, error) {
	if strings.Contains(filepath.ToSlash(name), "/") {
		return chain.Load(name)
	}
	return chain.LoadNetwork(t.confDir, name)
}

// networkOrCached also finds a network whose file was removed or broken after an ADD.
func (t *tool) networkOrCached(name string) (*chain.List, error) {
	list, err := t.network(name)
	if err == nil {
		return list, nil
	}

	cached, cacheErr := t.runner.Cached(nil)
	for _, c := range cached {
		samePod := c.ContainerID == t.pod.ContainerID && c.IfName == t.pod.IfName
		wanted := t.pod.ContainerID == "" || samePod
		if c.Network == name && wanted && c.Config != nil {
			return chain.Parse(c.Config)
		}
	}
	return nil, errors.Join(err, cacheErr)
}

// trace is the [chain.Observer] of -v.
func (t *tool) trace(ctx context.Context, s chain.Step) (context.Context, func(error)) {
	started := time.Now()
	return ctx, func(err error) {
		outcome := "ok"
		if err != nil {
			outcome = fmt.Sprint("code ", cni.AsError(err).Code)
		}
		fmt.Fprintf(t.stderr, "%s %s: %s, %s\n",
			s.Command, cmp.Or(plain(s.Plugin), "network "+s.Network), outcome, time.Since(started).Round(10*time.Microsecond))
	}
}
