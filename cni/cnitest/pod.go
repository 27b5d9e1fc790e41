package cnitest

import (
	"cmp"
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cnikit/cnikit/cni"
	known "github.com/cnikit/cnikit/internal/names"
)

// FakePod returns the Args and Env, for a [Target] or an invocation, with which a plugin reads this Pod and Namespace
// through [github.com/cnikit/cnikit/cni/kubepod]. It needs neither a cluster nor root. An installer that gets the same
// environment requests no credentials.
//
// Each object is a string of JSON, or a value that encodes to JSON, such as a corev1.Pod. Missing names and UIDs get
// defaults: the pod is default/web-0. A nil object does not exist, so reading it fails with [cni.CodeTryAgain].
func FakePod(t testing.TB, pod, namespace any) (args cni.Args, env []string) {
	t.Helper()
	podObject, podMeta := fakeObject(t, "pod", pod)
	namespaceObject, namespaceMeta := fakeObject(t, "namespace", namespace)

	podMeta["name"] = cmp.Or(podMeta.text("name"), "web-0")
	podMeta["uid"] = cmp.Or(podMeta.text("uid"), "0b8a6f3e-5c1d-4e7a-9f20-3d6c8b1a4e55")
	podMeta["namespace"] = cmp.Or(podMeta.text("namespace"), namespaceMeta.text("name"), "default")
	namespaceMeta["name"] = cmp.Or(namespaceMeta.text("name"), podMeta.text("namespace"))
	if podMeta["namespace"] != namespaceMeta["name"] {
		t.Fatalf("cnitest.FakePod: the pod is in namespace %q, but the Namespace is named %q; omit one of the names",
			podMeta["namespace"], namespaceMeta["name"])
	}

	dir := t.TempDir()
	for file, object := range map[string]document{"pod.json": podObject, "namespace.json": namespaceObject} {
		if object == nil {
			continue
		}
		if err := os.WriteFile(filepath.Join(dir, file), object.encode(), 0o600); err != nil {
			t.Fatalf("cnitest.FakePod: %v", err)
		}
	}

	return cni.Args{
		{Key: "IgnoreUnknown", Value: "1"},
		{Key: "K8S_POD_NAMESPACE", Value: podMeta.text("namespace")},
		{Key: "K8S_POD_NAME", Value: podMeta.text("name")},
		{Key: "K8S_POD_INFRA_CONTAINER_ID", Value: strings.Repeat("c0", 32)},
		{Key: "K8S_POD_UID", Value: podMeta.text("uid")},
	}, []string{known.FakeAPI + "=" + dir}
}

// fakeObject decodes an argument of FakePod. The metadata is part of the object, and is never nil.
func fakeObject(t testing.TB, what string, value any) (object, metadata document) {
	t.Helper()
	if value == nil {
		return nil, document{}
	}
	if text, ok := value.(string); ok {
		value = json.RawMessage(text)
	}

	text, err := json.Marshal(value)
	if err == nil {
		object, err = parseDocument(text)
	}
	if err != nil {
		t.Fatalf("cnitest.FakePod: the %s is not a JSON object: %v", what, err)
	}

	if object.object("metadata") == nil {
		object["metadata"] = map[string]any{}
	}
	return object, object.object("metadata")
}
