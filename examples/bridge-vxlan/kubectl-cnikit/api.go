package main

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/util/httpstream"
	_ "k8s.io/client-go/plugin/pkg/client/auth/oidc" // as in kubectl
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"
	"k8s.io/client-go/tools/remotecommand"
	"k8s.io/client-go/util/exec"
	"k8s.io/client-go/util/workqueue"
)

// These limit the requests in flight.
const (
	concurrency      = 32
	checkConcurrency = 10 // lower, because each agent's check lists all Nodes
)

// api is the connection to the API server. It uses a plain REST client, because a clientset would link every API
// group. Server errors are passed on unchanged, since they name any missing RBAC permission.
type api struct {
	config    *rest.Config
	client    *rest.RESTClient
	namespace string // from -n or the kubeconfig context

	stream func(ctx context.Context, exec *url.URL, stdout, stderr io.Writer) error // tests replace it
}

// connect builds the client from the kubeconfig and kubectl's connection flags. It sends no request.
func (a *api) connect(o *options) (err error) {
	rules := clientcmd.NewDefaultClientConfigLoadingRules()
	rules.ExplicitPath = o.kubeconfig
	loader := clientcmd.NewNonInteractiveDeferredLoadingClientConfig(rules, &o.overrides)
	a.config, err = loader.ClientConfig()
	if clientcmd.IsEmptyConfig(err) {
		return fmt.Errorf("kubeconfig %s: is missing or selects no cluster; choose another with KUBECONFIG or --kubeconfig",
			strings.Join(rules.GetLoadingPrecedence(), ", "))
	}
	if err != nil {
		return err
	}

	a.namespace, _, err = loader.Namespace()
	if err != nil {
		return err
	}

	scheme := runtime.NewScheme()
	metav1.AddToGroupVersion(scheme, corev1.SchemeGroupVersion) // to decode the server's errors
	a.config.NegotiatedSerializer = serializer.NewCodecFactory(scheme).WithoutConversion()
	a.config.APIPath, a.config.GroupVersion = "/api", &corev1.SchemeGroupVersion
	a.config.QPS, a.config.Burst = 50, 100
	a.config.Timeout = cmp.Or(a.config.Timeout, o.timeout)
	a.config.WarningHandler = rest.NoWarnings{}

	a.client, err = rest.RESTClientFor(a.config)
	return err
}

func (a *api) get(namespace, resource string) *rest.Request {
	return a.client.Get().NamespaceIfScoped(namespace, namespace != "").Resource(resource)
}

func (a *api) post(namespace, resource string) *rest.Request {
	return a.client.Post().NamespaceIfScoped(namespace, namespace != "").Resource(resource)
}

// read sends a request, and returns the answer.
func read(ctx context.Context, request *rest.Request) ([]byte, error) {
	result := request.Do(ctx)
	var failure *net.OpError
	if errors.As(result.Error(), &failure) {
		return nil, fmt.Errorf("the API server at %s cannot be reached: %w", request.URL().Host, failure.Err)
	}

	body, _ := result.Raw() // its error lacks the server's message
	return body, result.Error()
}

// receive sends a request, and decodes the answer.
func receive(ctx context.Context, request *rest.Request, into any) error {
	body, err := read(ctx, request)
	if err != nil {
		return err
	}
	return json.Unmarshal(body, into)
}

// send sends an object, and updates it from the answer.
func send(ctx context.Context, request *rest.Request, object any) error {
	body, err := json.Marshal(object)
	if err != nil {
		return err
	}
	return receive(ctx, request.SetHeader("Content-Type", "application/json").Body(body), object)
}

// list reads a list in pages. An empty namespace stands for all.
func list[T any](ctx context.Context, a *api, namespace, resource, labels, fields string) (all []T, err error) {
	for next := ""; ; {
		var page struct {
			Metadata metav1.ListMeta
			Items    []T
		}
		request := a.get(namespace, resource).Param("limit", "500").Param("continue", next).
			Param("labelSelector", labels).Param("fieldSelector", fields)
		if err := receive(ctx, request, &page); err != nil {
			return nil, fmt.Errorf("list %s: %w", resource, err)
		}

		all = append(all, page.Items...)
		next = page.Metadata.Continue
		if next == "" {
			return all, nil
		}
	}
}

// A program is an agent's executable in a container.
type program struct{ namespace, pod, container, path string }

// An output is what a command has printed.
type output struct {
	stdout, stderr []byte
	code           int
}

// failure returns the command's stderr, or else its exit code, as an error.
func (o output) failure() error {
	return errors.New(cmp.Or(strings.TrimSpace(string(o.stderr)), fmt.Sprint("exit code ", o.code)))
}

// worked reports whether the command has done its job, with or without findings.
func (o output) worked() bool { return o.code == exitOK || o.code == exitFault }

func (o output) decode(into any) error {
	if !o.worked() || len(o.stdout) == 0 {
		return o.failure()
	}
	return json.Unmarshal(o.stdout, into)
}

// exec runs a command in a container. It fails only if the command did not finish; a nonzero exit code is no error.
func (a *api) exec(ctx context.Context, timeout time.Duration, in program, args ...string) (output, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, fmt.Errorf("no answer within %v", timeout))
	defer cancel()

	request := a.post(in.namespace, "pods").Name(in.pod).SubResource("exec").Timeout(0).
		Param("container", in.container).Param("stdout", "true").Param("stderr", "true").Param("command", in.path)
	for _, arg := range args {
		request.Param("command", arg)
	}

	var stdout, stderr bytes.Buffer
	done := make(chan error, 1) // SPDY's handshake ignores ctx
	go func() { done <- a.stream(ctx, request.URL(), &stdout, &stderr) }()
	var err error
	select {
	case err = <-done:
	case <-ctx.Done():
	}

	var exit exec.CodeExitError
	if err = cmp.Or(context.Cause(ctx), err); err != nil && !errors.As(err, &exit) {
		return output{}, fmt.Errorf("exec: %w", err)
	}
	return output{stdout: stdout.Bytes(), stderr: stderr.Bytes(), code: exit.Code}, nil
}

// remoteCommand uses WebSocket, and SPDY where a server or a proxy refuses that, as kubectl does.
func (a *api) remoteCommand(ctx context.Context, exec *url.URL, stdout, stderr io.Writer) error {
	websocket, err := remotecommand.NewWebSocketExecutor(a.config, http.MethodGet, exec.String())
	if err != nil {
		return err
	}
	spdy, err := remotecommand.NewSPDYExecutor(a.config, http.MethodPost, exec)
	if err != nil {
		return err
	}

	either, err := remotecommand.NewFallbackExecutor(websocket, spdy, webSocketRefused)
	if err != nil {
		return err
	}
	return either.StreamWithContext(ctx, remotecommand.StreamOptions{Stdout: stdout, Stderr: stderr})
}

// webSocketRefused matches client-go's message, because the error's type depends on the version: the one that releases
// pin has moved it to k8s.io/streaming, and httpstream.IsUpgradeFailure no longer recognizes it.
func webSocketRefused(err error) bool {
	if err == nil { // older versions also ask after a success
		return false
	}
	return strings.Contains(err.Error(), "unable to upgrade streaming request") || httpstream.IsHTTPSProxyError(err)
}

// each calls visit concurrently for the items, and starts no call after ctx has ended.
func each[T any](ctx context.Context, items []T, visit func(T)) {
	eachAtMost(ctx, concurrency, items, visit)
}

func eachAtMost[T any](ctx context.Context, atOnce int, items []T, visit func(T)) {
	workqueue.ParallelizeUntil(ctx, atOnce, len(items), func(i int) { visit(items[i]) })
}
