package main

import (
	"archive/tar"
	"cmp"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
)

// An archive is a tar file whose texts are redacted and escaped. Calls of add may be concurrent.
type archive struct {
	secrets []*regexp.Regexp

	mu  sync.Mutex
	tar *tar.Writer
	err error
}

// secretPatterns returns patterns for secrets that must stay out of a bug report. Each pattern's first group is kept,
// and the rest is redacted. Our agent prints no secrets, but another network's may. A flag counts as secret if its name
// says so, or if its value comes from the pod's environment.
func secretPatterns(nodes []*node) (patterns []*regexp.Regexp) {
	var flags []string
	for _, n := range nodes {
		words := commandLine(n.container)
		for i, word := range words {
			if !strings.Contains(word, "$(") {
				continue
			}
			if i > 0 && !strings.HasPrefix(word, "-") {
				word = words[i-1]
			}
			name, _, _ := strings.Cut(strings.TrimLeft(word, "-"), "=")
			flags = append(flags, "-"+regexp.QuoteMeta(name))
		}
	}
	slices.Sort(flags)

	const (
		words = `token|secret|password|passwd|credentials?|(?:private|secret|access|api|preshared)[_-]?key|key-data`
		lines = `(?:[\w\s+/=|]|\\n)*` // also in JSON, or quoted in a report
		rest  = `(?:[^"\\\n]|\\.)+`   // of a line or a quoted string
	)
	flag := strings.Join(append(slices.Compact(flags), `-(?:`+words+`)`), "|")
	name := `(?:` + words + `|` + flag + `)`

	for _, pattern := range []string{
		`()-----BEGIN [A-Z ]*PRIVATE KEY-----` + lines,
		`()` + lines + `-----END [A-Z ]*PRIVATE KEY-----`, // the tail of a log may lack the first line
		`()eyJ[\w-]+\.[\w-]+\.[\w-]+`,                     // a JSON web token
		`(://)[^\s/:@"]+:[^\s/@"]+`,                       // a URL with a password
		`(` + name + `(?:=|\\?" ?[:,] ?)\\?")` + rest,     // a quoted value in a log or in JSON
		`(` + name + `(?:=|: )|bearer )[^\s"\\]+`,
		`((?:` + flag + `)=)` + rest, // a value may have spaces; last, because it swallows later names
	} {
		patterns = append(patterns, regexp.MustCompile(`(?i)`+pattern))
	}
	return patterns
}

// add writes a redacted file to the archive. The first error is kept in a.err.
func (a *archive) add(name, text string) {
	for _, secret := range a.secrets {
		text = secret.ReplaceAllString(text, "${1}REDACTED")
	}
	text = escape(text, "\n\t")

	a.mu.Lock()
	defer a.mu.Unlock()
	err := a.tar.WriteHeader(&tar.Header{
		Name: "cnikit-dump/" + name, Mode: 0o600, Size: int64(len(text)), ModTime: time.Now(),
	})
	if err == nil {
		_, err = a.tar.Write([]byte(text))
	}
	a.err = cmp.Or(a.err, err)
}

func (a *archive) addJSON(name string, value any) {
	var text strings.Builder
	if err := printJSON(&text, value); err != nil {
		text.WriteString(err.Error())
	}
	a.add(name, text.String())
}

// dump succeeds if it has written the archive, whatever the state of the network.
func (p *plugin) dump(ctx context.Context) (int, error) {
	name := cmp.Or(p.file, time.Now().UTC().Format("cnikit-dump-20060102-150405.tar.gz"))
	file, err := os.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return 0, fmt.Errorf("%w; choose a new file with --file", err)
	}

	// After a signal, the program may exit before collect returns.
	keep := context.AfterFunc(ctx, func() { _ = os.Remove(name) })
	defer keep()

	compressed := gzip.NewWriter(file)
	a := &archive{tar: tar.NewWriter(compressed)}
	skipped, err := p.collect(ctx, a)
	if err = cmp.Or(err, a.err, a.tar.Close(), compressed.Close(), file.Close()); err != nil {
		return 0, errors.Join(err, os.Remove(name))
	}

	if p.output == "json" {
		return exitOK, printJSON(p.stdout, map[string]any{"file": name, "skipped": skipped})
	}
	var g page
	for _, text := range skipped {
		g.line("Skipped: %s", text)
	}
	g.line("Wrote %s. It contains the names and addresses of nodes and pods, so read it before you share it.", name)
	_, err = fmt.Fprint(p.stdout, g.String())
	return exitOK, err
}

// collect fills the archive with the cluster's status, and with checks and logs from a sample of nodes. It returns
// what it had to leave out.
func (p *plugin) collect(ctx context.Context, a *archive) (skipped []string, err error) {
	p.say("Asking the agents")
	r, err := p.survey(ctx)
	if err != nil {
		return nil, err
	}

	nodes := p.sample(r, r.Nodes, "check and logs")
	a.secrets = secretPatterns(r.Nodes)
	p.say("Collecting checks and logs")
	eachAtMost(ctx, checkConcurrency, nodes, func(n *node) {
		if err := p.collectNode(ctx, a, n); err != nil {
			r.skip("some data from %s: %v", n.Name, err)
		}
	})

	r.conclude()
	a.add("status.txt", r.text(false /* color */))
	a.addJSON("status.json", r)
	a.add("version.txt", buildVersion()+"\n")
	return r.Skipped, ctx.Err()
}

// collectNode adds what it can get from a node, and returns the first error. It copies no Kubernetes objects, because
// they may hold a pod's environment, even in annotations.
func (p *plugin) collectNode(ctx context.Context, a *archive, n *node) (first error) {
	dir := "node-" + url.QueryEscape(n.Name) + "/"
	a.addJSON(dir+"versions.json", map[string]any{"image": n.container.Image, "node": n.object.Status.NodeInfo})
	if n.pod == nil || n.condition().Status == corev1.ConditionUnknown {
		return errors.New("it has no agent, or its kubelet does not report")
	}

	addLog := func(name, container string, previous bool) {
		text, err := read(ctx, p.get(n.pod.Namespace, "pods").Name(n.Agent).SubResource("log").
			Param("container", container).Param("previous", fmt.Sprint(previous)).Param("tailLines", "10000"))
		if err == nil {
			a.add(dir+url.QueryEscape(name), string(text))
		}
		first = cmp.Or(first, err)
	}
	for _, s := range ownContainers(n.pod) {
		if s.State.Waiting == nil {
			addLog("log-"+s.Name+".txt", s.Name, false /* previous */)
		}
		if s.LastTerminationState.Terminated != nil {
			addLog("log-"+s.Name+"-previous.txt", s.Name, true /* previous */)
		}
	}

	if !n.reachable() {
		return first
	}
	for name, line := range map[string][]string{
		"status.txt": {"status"}, "status.json": {"status", "-json"}, "check.txt": {"check"},
	} {
		out, err := p.execAgent(ctx, n, line[0], line[1:]...)
		if err != nil {
			return err
		}
		if !out.worked() {
			first = cmp.Or(first, out.failure())
		}
		a.add(dir+name, string(out.stdout))
	}
	return first
}
