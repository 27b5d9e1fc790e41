package cni_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
)

// scripted is an executor that records invocations and returns a prepared answer.
type scripted struct {
	t      *testing.T
	calls  []string // command and plugin
	answer func(command cni.Command) ([]byte, error)
	last   cni.Invocation
}

func (s *scripted) Execute(ctx context.Context, plugin string, inv cni.Invocation) ([]byte, error) {
	s.calls = append(s.calls, string(inv.Command)+" "+plugin)
	s.last = inv
	if inv.Command == cni.CommandDel {
		assert.NoError(s.t, ctx.Err(), "a DEL that undoes has a context of its own")
	}
	return s.answer(inv.Command)
}

func success(cni.Command) ([]byte, error) {
	return []byte(`{"ips":[{"address":"10.0.0.5/24"}]}`), nil
}

func TestDelegateCommands(t *testing.T) {
	type call func(context.Context, *cni.Delegate) error
	for command, c := range map[string]call{
		"ADD":    func(ctx context.Context, d *cni.Delegate) error { _, err := d.Add(ctx); return err },
		"DEL":    func(ctx context.Context, d *cni.Delegate) error { return d.Del(ctx) },
		"CHECK":  func(ctx context.Context, d *cni.Delegate) error { return d.Check(ctx) },
		"STATUS": func(ctx context.Context, d *cni.Delegate) error { return d.Status(ctx) },
		"GC":     func(ctx context.Context, d *cni.Delegate) error { return d.GC(ctx) },
	} {
		t.Run(command+"/the same request with the same environment", func(t *testing.T) {
			s := &scripted{t: t, answer: success}
			p := testPlugin()
			p.Delegates = s
			fn := func(ctx context.Context, r *request) error { return c(ctx, r.Delegate("pool")) }
			p.Del, p.Check, p.Status, p.GC = fn, fn, fn, fn
			p.Add = func(ctx context.Context, r *request) (*cni.Result, error) { return &cni.Result{}, fn(ctx, r) }
			stdin := network("1.1.0", `"x":9007199254740993`)
			assert.Zero(t, run(p, environment(command, "CNI_ARGS=IgnoreUnknown=1;A=1"), stdin).code)
			assert.Equal(t, []string{command + " pool"}, s.calls)
			s.last.Log = nil
			assert.Equal(t, cni.Invocation{
				Command: cni.Command(command), ContainerID: "c1", NetNS: ownNetNS, IfName: "eth0", Args: "IgnoreUnknown=1;A=1",
				Path: []string{"/nowhere"}, Config: []byte(stdin), Env: []string{"OTHER=1"},
			}, s.last)
		})
		t.Run(command+"/an error keeps its code", func(t *testing.T) {
			s := &scripted{t: t, answer: func(cni.Command) ([]byte, error) {
				return nil, &cni.Error{Code: cni.CodeTryAgain, Msg: "later"}
			}}
			p := testPlugin()
			p.Delegates = s
			fn := func(ctx context.Context, r *request) error { return c(ctx, r.Delegate("pool")) }
			p.Del, p.Check, p.Status, p.GC = fn, fn, fn, fn
			p.Add = func(ctx context.Context, r *request) (*cni.Result, error) { return &cni.Result{}, fn(ctx, r) }
			e := run(p, environment(command), network("1.1.0")).failedWith(t, cni.CodeTryAgain)
			assert.Equal(t, fmt.Sprintf("plugin %q %s: later", "pool", command), e.Msg)
		})
	}
}

func TestDelegateAdd(t *testing.T) {
	failing := errors.New("the rest of the ADD failed")
	for name, c := range map[string]struct {
		answer func(cni.Command) ([]byte, error)
		then   error // of the handler, after a successful ADD
		calls  []string
		code   cni.Code
		want   string
	}{
		"success": {success, nil, []string{"ADD pool"}, 0, ""},
		"undone when the handler fails": {
			success, failing, []string{"ADD pool", "DEL pool"}, cni.CodeInternal, failing.Error(),
		},
		"failure is followed by DEL": {func(c cni.Command) ([]byte, error) {
			return nil, cni.Errorf(cni.CodeNotAvailable, "empty pool")
		}, nil, []string{"ADD pool", "DEL pool"}, cni.CodeNotAvailable, "empty pool"},
		"a missing plugin has nothing to delete": {func(cni.Command) ([]byte, error) {
			return nil, fmt.Errorf("x: %w", cni.ErrPluginNotFound)
		}, nil, []string{"ADD pool"}, cni.CodeInvalidConfig, "plugin missing"},
		"null is not a result": {func(cni.Command) ([]byte, error) { return []byte("null"), nil }, nil,
			[]string{"ADD pool", "DEL pool"}, cni.CodeDecode, "the document: is null, want an object"},
		"empty output is not a result": {func(cni.Command) ([]byte, error) { return nil, nil }, nil,
			[]string{"ADD pool", "DEL pool"}, cni.CodeDecode, "the document: is empty"},
		"junk is not a result": {func(cni.Command) ([]byte, error) { return []byte(`{"ips":[{}]}`), nil }, nil,
			[]string{"ADD pool", "DEL pool"}, cni.CodeDecode, "ips[0].address"},
	} {
		t.Run(name, func(t *testing.T) {
			s := &scripted{t: t, answer: c.answer}
			p := testPlugin()
			p.Delegates = s
			ctx, cancel := context.WithCancel(context.Background())
			defer cancel()
			p.Add = func(ctx context.Context, r *request) (*cni.Result, error) {
				result, err := r.Delegate("pool").Add(ctx)
				if c.then != nil {
					cancel() // the undo must still run
					return nil, errors.Join(c.then, cni.Errorf(cni.CodeInternal, "and"))
				}
				return result, err
			}
			a := runContext(ctx, p, environment("ADD"), strings.NewReader(network("1.0.0")))
			assert.Equal(t, c.calls, s.calls)
			if c.code == 0 {
				a.succeeded(t, `{"cniVersion":"1.0.0","ips":[{"address":"10.0.0.5/24"}]}`)
				return
			}
			a.failedWith(t, c.code, c.want)
		})
	}
}

func TestDelegateAddCancelled(t *testing.T) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	s := &scripted{t: t, answer: func(command cni.Command) ([]byte, error) {
		if command == cni.CommandAdd {
			cancel()
			return nil, ctx.Err()
		}
		return nil, nil
	}}
	p := testPlugin()
	p.Delegates = s
	p.Add = func(ctx context.Context, r *request) (*cni.Result, error) { return r.Delegate("pool").Add(ctx) }
	runContext(ctx, p, environment("ADD"), strings.NewReader(network("1.0.0"))).failedWith(t, cni.CodeTryAgain)
	assert.Equal(t, []string{"ADD pool", "DEL pool"}, s.calls, "scripted checks that the DEL could run")
}

func TestDelegateAddThatCannotBeUndone(t *testing.T) {
	for name, fails := range map[string]bool{"the DEL fails": true, "the DEL succeeds": false} {
		t.Run(name, func(t *testing.T) {
			s := &scripted{t: t, answer: func(command cni.Command) ([]byte, error) {
				if command == cni.CommandAdd {
					return nil, cni.Errorf(cni.CodeNotAvailable, "empty pool")
				}
				if fails {
					return nil, cni.Errorf(cni.CodeIO, "stuck")
				}
				return nil, nil
			}}
			p := testPlugin()
			p.Delegates = s
			p.Add = func(ctx context.Context, r *request) (*cni.Result, error) { return r.Delegate("pool").Add(ctx) }
			a := run(p, environment("ADD"), network("1.0.0"))
			e := a.failedWith(t, cni.CodeNotAvailable)
			assert.Equal(t, `plugin "pool" ADD: empty pool`, e.Msg, "the first error is reported")
			if !fails {
				assert.Empty(t, e.Details)
				assert.NotContains(t, a.stderr, "undo failed")
				return
			}
			assert.Equal(t, `undo ADD of plugin pool: plugin "pool" DEL: stuck`, e.Details)
			assert.Contains(t, a.stderr, "undo failed")
		})
	}
}

func TestDelegateName(t *testing.T) {
	for _, name := range []string{"", ".", "..", "a/b", `a\b`, "../bridge"} {
		s := &scripted{t: t, answer: success}
		p := testPlugin()
		p.Delegates = s
		p.Del = func(ctx context.Context, r *request) error { return r.Delegate(name).Del(ctx) }
		e := run(p, environment("DEL"), network("1.0.0")).failedWith(t, cni.CodeInvalidConfig)
		assert.Contains(t, e.Msg, fmt.Sprintf("delegate type %q", name))
		assert.Empty(t, s.calls)
	}
}

func TestDelegateIsFoundInPathByDefault(t *testing.T) {
	p := testPlugin()
	p.Del = func(ctx context.Context, r *request) error { return r.Delegate("pool").Del(ctx) }
	e := run(p, environment("DEL"), network("1.0.0")).failed(t)
	assert.Contains(t, e.Msg, "plugin missing: it is not in CNI_PATH")

	bare := &request{} // as in a unit test of a handler function
	assert.ErrorIs(t, bare.Delegate("pool").Del(context.Background()), cni.ErrPluginNotFound)
}

func TestExecutors(t *testing.T) {
	ctx := context.Background()
	pool := cni.Builtin{"pool": testPlugin().Handler()}
	inv := cni.Invocation{Command: cni.CommandStatus, Config: []byte(network("1.1.0"))}

	_, err := pool.Execute(ctx, "pool", inv)
	require.NoError(t, err)
	_, err = pool.Execute(ctx, "other", inv)
	require.ErrorIs(t, err, cni.ErrPluginNotFound)
	_, err = cni.Executors(nil).Execute(ctx, "pool", inv)
	require.ErrorIs(t, err, cni.ErrPluginNotFound)

	t.Run("the first that has the plugin decides", func(t *testing.T) {
		refuse := &scripted{t: t, answer: func(cni.Command) ([]byte, error) { return nil, cni.Errorf(cni.CodeIO, "refused") }}
		never := &scripted{t: t, answer: success}
		_, err := cni.Executors{cni.Builtin{}, refuse, never}.Execute(ctx, "pool", inv)
		assert.ErrorContains(t, err, "refused")
		assert.Empty(t, never.calls)
	})
	t.Run("all executors lack it: the last error is returned", func(t *testing.T) {
		_, err := cni.Executors{pool, cni.Exec{}}.Execute(ctx, "other", inv)
		assert.ErrorContains(t, err, "CNI_PATH is empty")
	})
}

func TestMissingDelegateOfAPluginThatRan(t *testing.T) {
	p := testPlugin()
	p.Delegates = cni.Builtin{}
	p.Add = func(ctx context.Context, r *request) (*cni.Result, error) { return r.Delegate("pool").Add(ctx) }
	builtin := cni.Builtin{"test": p.Handler(), "own": missing{}}
	inv := cni.Invocation{
		Command: cni.CommandAdd, ContainerID: "c1", NetNS: ownNetNS, IfName: "eth0", Config: []byte(network("1.1.0")),
	}
	for _, plugin := range []string{"test", "own"} {
		t.Run(plugin+"/is not the plugin asked for", func(t *testing.T) {
			next := &scripted{t: t, answer: success}
			_, err := cni.Executors{builtin, next}.Execute(context.Background(), plugin, inv)
			require.NotErrorIs(t, err, cni.ErrPluginNotFound)
			var e *cni.Error
			require.ErrorAs(t, err, &e)
			assert.Equal(t, cni.CodeInvalidConfig, e.Code)
			assert.Contains(t, e.Msg, "plugin missing")
			assert.Empty(t, next.calls, "another plugin must not answer for one that ran")
		})
	}
	t.Run("nor to a direct caller of the handler", func(t *testing.T) {
		_, err := p.Handler().Handle(context.Background(), inv)
		require.ErrorContains(t, err, "plugin missing")
		assert.NotErrorIs(t, err, cni.ErrPluginNotFound)
	})
	t.Run("a delegate that ran is deleted", func(t *testing.T) {
		var commands []cni.Command
		p := p
		p.Del = func(_ context.Context, r *request) error {
			commands = append(commands, r.Command)
			return nil
		}
		outer := testPlugin()
		outer.Delegates = cni.Builtin{"test": p.Handler()}
		outer.Add = func(ctx context.Context, r *request) (*cni.Result, error) { return r.Delegate("test").Add(ctx) }
		_, err := outer.Handler().Handle(context.Background(), inv)
		require.ErrorContains(t, err, "plugin missing")
		assert.Equal(t, []cni.Command{cni.CommandDel}, commands)
	})
}

// missing is a handler that is not a [cni.Plugin].
type missing struct{}

func (missing) Handle(context.Context, cni.Invocation) ([]byte, error) {
	return nil, cni.AsError(fmt.Errorf("delegate: %w", cni.ErrPluginNotFound))
}

// aged returns a delegate of an old version: it refuses unsupported versions with
// skel's error code.
func aged(versions ...string) func(string, cni.Invocation) ([]byte, error) {
	return func(_ string, inv cni.Invocation) ([]byte, error) {
		var doc struct{ CNIVersion string }
		_ = json.Unmarshal(inv.Config, &doc)
		switch {
		case inv.Command == cni.CommandVersion:
			return json.Marshal(map[string]any{"cniVersion": "0.4.0", "supportedVersions": versions})
		case inv.Command == cni.CommandStatus || inv.Command == cni.CommandGC:
			return nil, cni.Errorf(cni.CodeInvalidEnvironment, "unknown CNI_COMMAND: %s", inv.Command)
		case !slices.Contains(versions, doc.CNIVersion):
			return nil, cni.Errorf(cni.CodeIncompatibleVersion, "incompatible CNI versions")
		case doc.CNIVersion == "0.2.0":
			return []byte(`{"cniVersion":"0.2.0","ip4":{"ip":"10.0.0.5/24"}}`), nil
		}
		return []byte(`{"cniVersion":"0.4.0","ips":[{"version":"4","address":"10.0.0.5/24"}]}`), nil
	}
}

func TestDelegateOfAnotherVersion(t *testing.T) {
	const prev = `"prevResult":{"cniVersion":"1.1.0","ips":[{"address":"10.0.0.5/24"}],"interfaces":[{"name":"a","mtu":1}]}`
	for name, c := range map[string]struct {
		versions []string
		command  string
		config   string
		commands []string
		last     string // the last request of the delegate
		stdout   string
	}{
		"ADD, and its result is converted": {[]string{"0.2.0", "0.3.1", "0.4.0"}, "ADD", network("1.1.0"),
			[]string{"ADD eth0", "VERSION eth0", "ADD eth0"}, network("0.4.0"),
			`{"cniVersion":"1.1.0","ips":[{"address":"10.0.0.5/24"}]}`},
		"of the first form": {[]string{"0.1.0", "0.2.0"}, "ADD", network("1.1.0", prev),
			[]string{"ADD eth0", "VERSION eth0", "ADD eth0"}, network("0.2.0"),
			`{"cniVersion":"1.1.0","ips":[{"address":"10.0.0.5/24"}]}`},
		"prevResult is converted, too": {[]string{"0.4.0"}, "CHECK", network("1.1.0", prev),
			[]string{"CHECK eth0", "VERSION eth0", "CHECK eth0"},
			network("0.4.0",
				`"prevResult":{"cniVersion":"0.4.0","interfaces":[{"name":"a"}],"ips":[{"version":"4","address":"10.0.0.5/24"}]}`),
			""},
		"a delegate without CHECK": {
			[]string{"0.3.1"}, "CHECK", network("1.1.0"), []string{"CHECK eth0", "VERSION eth0"}, `{"cniVersion":"1.1.0"}`, "",
		},
		"a delegate without STATUS": {
			[]string{"1.0.0"}, "STATUS", network("1.1.0"), []string{"STATUS eth0", "VERSION eth0"}, `{"cniVersion":"1.1.0"}`, "",
		},
		"a delegate without GC": {
			[]string{"1.0.0"}, "GC", network("1.1.0"), []string{"GC eth0", "VERSION eth0"}, `{"cniVersion":"1.1.0"}`, "",
		},
		"the nearest below": {
			[]string{"0.3.0", "0.3.1", "1.1.0"}, "ADD", network("1.0.0"), []string{"ADD eth0", "VERSION eth0", "ADD eth0"},
			network("0.3.1"), `{"cniVersion":"1.0.0","ips":[{"address":"10.0.0.5/24"}]}`,
		},
		"DEL of a version that is no longer supported": {
			[]string{"0.4.0", "1.0.0"}, "DEL", network("0.3.1"),
			[]string{"DEL eth0", "VERSION eth0", "DEL eth0"}, network("0.4.0"), "",
		},
		"DEL of an unknown version": {
			[]string{"0.4.0", "1.0.0"}, "DEL", network("9.9.9"),
			[]string{"DEL eth0", "VERSION eth0", "DEL eth0"}, network("1.0.0"), "",
		},
	} {
		t.Run(name, func(t *testing.T) {
			x := &recorder{answer: aged(c.versions...)}
			p := delegating(x, func(r *request) cni.Delegates { return cni.Delegates{r.Delegate("pool")} })
			p.GC = func(ctx context.Context, r *request) error { return r.Delegate("pool").GC(ctx) }
			run(p, environment(c.command), c.config).succeeded(t, c.stdout)
			assert.Equal(t, c.commands, x.commands())
			assert.Equal(t, c.last, string(x.calls[len(x.calls)-1].Config))
		})
	}
	t.Run("it is asked once", func(t *testing.T) {
		x := &recorder{answer: aged("0.4.0")}
		p := testPlugin()
		p.Delegates = x
		p.Add = func(ctx context.Context, r *request) (*cni.Result, error) {
			_, err := r.Delegate("pool").Add(ctx)
			return nil, errors.Join(err, errors.New("the rest failed"))
		}
		run(p, environment("ADD"), network("1.1.0")).failed(t)
		assert.Equal(t, []string{"ADD eth0", "VERSION eth0", "ADD eth0", "DEL eth0"}, x.commands())
		assert.Equal(t, network("0.4.0"), string(x.calls[3].Config))
	})
	t.Run("it is asked once, also if nothing is in common", func(t *testing.T) {
		x := &recorder{answer: aged("1.0.0")}
		p := delegating(x, func(r *request) cni.Delegates { return cni.Delegates{r.Delegate("pool")} })
		run(p, environment("ADD"), network("0.4.0")).failedWith(t, cni.CodeIncompatibleVersion)
		assert.Equal(t, []string{"ADD eth0", "VERSION eth0", "DEL eth0"}, x.commands(), "an ADD gets no newer version")
	})
	t.Run("it is not asked when the request is cancelled", func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		x := &recorder{answer: func(string, cni.Invocation) ([]byte, error) {
			cancel()
			return nil, cni.Errorf(cni.CodeIncompatibleVersion, "no")
		}}
		p := delegating(x, func(r *request) cni.Delegates { return cni.Delegates{r.Delegate("pool")} })
		runContext(ctx, p, environment("CHECK"), strings.NewReader(network("1.1.0"))).failed(t)
		assert.Equal(t, []string{"CHECK eth0"}, x.commands())
	})
	t.Run("VERSION is not called for unrelated errors", func(t *testing.T) {
		for _, code := range []cni.Code{cni.CodeIO, cni.CodeInvalidEnvironment} {
			x := &recorder{answer: func(string, cni.Invocation) ([]byte, error) { return nil, cni.Errorf(code, "no") }}
			p := delegating(x, func(r *request) cni.Delegates { return cni.Delegates{r.Delegate("pool")} })
			run(p, environment("DEL"), network("1.1.0")).failed(t)
			assert.Equal(t, []string{"DEL eth0"}, x.commands())
		}
	})
	t.Run("the negotiated version is logged", func(t *testing.T) {
		for want, answer := range map[string]func(string, cni.Invocation) ([]byte, error){
			"version=1.1.0 speaks=0.4.0": aged("0.4.0"),
			"does not answer VERSION": func(string, cni.Invocation) ([]byte, error) {
				return nil, cni.Errorf(cni.CodeIncompatibleVersion, "no")
			},
		} {
			p := delegating(&recorder{answer: answer}, func(r *request) cni.Delegates {
				return cni.Delegates{r.Delegate("pool")}
			})
			a := run(p, environment("DEL"), network("1.1.0"))
			assert.Contains(t, a.stderr, want)
			assert.Contains(t, a.stderr, "delegate=pool")
		}
	})
	t.Run("an old configuration of its own has no GC", func(t *testing.T) {
		x := &recorder{}
		p := delegating(x, one(cni.DelegateOptions{Config: []byte(`{"type":"x","cniVersion":"0.3.1"}`)}))
		for _, command := range []string{"GC", "STATUS", "CHECK"} {
			run(p, environment(command), network("1.1.0")).succeeded(t, "")
		}
		assert.Empty(t, x.calls)
	})
	for name, answer := range map[string]func(string, cni.Invocation) ([]byte, error){
		"nothing in common": aged("2.0.0"),
		"the refusal was about else": func(p string, inv cni.Invocation) ([]byte, error) {
			out, err := aged("1.1.0")(p, inv)
			return out, refuse(inv, err)
		},
		"VERSION fails, too": func(string, cni.Invocation) ([]byte, error) {
			return nil, cni.Errorf(cni.CodeIncompatibleVersion, "no")
		},
		"VERSION answers junk": func(_ string, inv cni.Invocation) ([]byte, error) { return []byte(`[]`), refuse(inv, nil) },
		"another code is another problem": func(string, cni.Invocation) ([]byte, error) {
			return nil, cni.Errorf(cni.CodeIO, "no")
		},
		"the variables really are at fault": func(string, cni.Invocation) ([]byte, error) {
			return nil, cni.Errorf(cni.CodeInvalidEnvironment, "no")
		},
	} {
		for _, command := range []string{"CHECK", "DEL"} {
			t.Run("the first refusal is reported/"+name+"/"+command, func(t *testing.T) {
				x := &recorder{answer: answer}
				p := delegating(x, func(r *request) cni.Delegates { return cni.Delegates{r.Delegate("pool")} })
				e := run(p, environment(command), network("1.1.0")).failed(t)
				assert.Contains(t, e.Msg, `plugin "pool" `+command+`: `)
				assert.NotContains(t, e.Msg, "panic")
				assert.LessOrEqual(t, len(x.calls), 2, "%s is not tried again", command)
			})
		}
	}
}

func refuse(inv cni.Invocation, err error) error {
	if inv.Command == cni.CommandVersion {
		return err
	}
	return cni.Errorf(cni.CodeIncompatibleVersion, "no")
}
