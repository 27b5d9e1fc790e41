package fakeapi

import (
	"encoding/json"
	"net/http"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
)

// discovery answers /apis/GROUP and /apis/GROUP/VERSION from the CustomResourceDefinitions.
func (c *call) discovery() *Reply {
	group, version, _ := strings.Cut(strings.TrimPrefix(c.Path, "/apis/"), "/")

	var versions metav1.APIGroup
	var resources metav1.APIResourceList
	for resource, served := range c.definedIn(group) {
		for _, v := range served {
			versions.Versions = append(versions.Versions, metav1.GroupVersionForDiscovery{Version: v})
			if v == version {
				resources.APIResources = append(resources.APIResources, metav1.APIResource{Name: resource})
			}
		}
	}

	var page any
	switch {
	case version == "" && len(versions.Versions) > 0:
		page = versions
	case len(resources.APIResources) > 0:
		page = resources
	default:
		return c.Refuse(http.StatusNotFound)
	}

	body, _ := json.Marshal(page)
	return &Reply{Body: string(body)}
}

// definedIn returns the served versions of a group's custom resources.
func (s *Server) definedIn(group string) map[string][]string {
	s.mu.Lock()
	defer s.mu.Unlock()

	served := map[string][]string{}
	for k, o := range s.objects {
		resource, inGroup := strings.CutSuffix(k.name, "."+group)
		if k.resource != "customresourcedefinitions" || !inGroup {
			continue
		}

		versions, _, _ := unstructured.NestedSlice(o.(*unstructured.Unstructured).Object, "spec", "versions")
		for _, v := range versions {
			if v := v.(map[string]any); v["served"] == true {
				served[resource] = append(served[resource], v["name"].(string))
			}
		}
	}
	return served
}

// definedBy returns the names in a CustomResourceDefinition. They are empty for other objects.
func definedBy(o Object) (resource, kind string) {
	u, ok := o.(*unstructured.Unstructured)
	if !ok || u.GetKind() != "CustomResourceDefinition" {
		return "", ""
	}

	resource, _, _ = unstructured.NestedString(u.Object, "spec", "names", "plural")
	kind, _, _ = unstructured.NestedString(u.Object, "spec", "names", "kind")
	if kind == "" {
		return "", ""
	}
	return resource, kind
}

// undefine deletes the objects of a resource, and stops serving it. Its watches end once they have sent the deletions.
func (s *Server) undefine(resource string) {
	for k := range s.objects {
		if k.resource == resource {
			s.delete(k)
		}
	}
	delete(s.kinds, resource)
}
