package fakeapi

import (
	"io"
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestADefinitionNamesItsResourceAndTakesItsObjectsAlong(t *testing.T) {
	api := New(t)
	client := http.Client{Transport: api.Config().Transport}
	get := func(query string) *http.Response {
		response, err := client.Get("http://127.0.0.1/apis/example.com/v1/odd-things" + query)
		require.NoError(t, err)
		t.Cleanup(func() { response.Body.Close() })
		return response
	}
	require.Equal(t, http.StatusNotFound, get("").StatusCode)

	api.Put(Parse("CustomResourceDefinition", `{"metadata": {"name": "odd-things.example.com"},
		"spec": {"names": {"kind": "Thing", "plural": "odd-things"}}}`)...)
	api.Put(Parse("Thing", `{"metadata": {"namespace": "shop", "name": "blue"}}`)...)
	require.NotNil(t, api.Get("odd-things", "shop/blue"))

	watch := get("?watch=true")
	api.Delete("customresourcedefinitions", "odd-things.example.com")
	events, err := io.ReadAll(watch.Body)
	require.NoError(t, err)
	require.Regexp(t, `(?s)"ADDED".*"blue".*"DELETED".*"blue"`, string(events))
	require.Equal(t, http.StatusNotFound, get("").StatusCode)
}
