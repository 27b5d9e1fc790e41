package kube

import (
	"cmp"
	"path"
	"slices"

	rbacv1 "k8s.io/api/rbac/v1"
	"k8s.io/apimachinery/pkg/fields"

	"github.com/cnikit/cnikit/internal/test/fakeapi"
)

// allows reports whether the manifest grants a request to the DaemonSet's ServiceAccount.
func (m manifest) allows(r fakeapi.Request) bool {
	if r.Resource == "" {
		return true // everyone may read /version and the discovery pages
	}

	// A list or watch of one name counts as a request for that object.
	if selector, err := fields.ParseSelector(r.Query.Get("fieldSelector")); err == nil && r.Name == "" {
		r.Name, _ = selector.RequiresExactMatch("metadata.name")
	}

	has := func(list []string, value string) bool {
		return slices.Contains(list, value) || slices.Contains(list, "*")
	}
	return slices.ContainsFunc(m.rulesIn(r.Namespace), func(rule rbacv1.PolicyRule) bool {
		named := len(rule.ResourceNames) == 0 || slices.Contains(rule.ResourceNames, r.Name)
		return named && has(rule.Verbs, r.Verb) && has(rule.APIGroups, r.Group) &&
			has(rule.Resources, path.Join(r.Resource, r.Subresource))
	})
}

// rulesIn returns the ServiceAccount's rules for a namespace, or with "" for the whole cluster.
func (m manifest) rulesIn(namespace string) (rules []rbacv1.PolicyRule) {
	for _, b := range objectsOf[*rbacv1.ClusterRoleBinding](m) {
		rules = append(rules, m.granted(b.RoleRef, b.Subjects, "")...)
	}
	for _, b := range objectsOf[*rbacv1.RoleBinding](m) {
		if namespaceOf(b) == namespace {
			rules = append(rules, m.granted(b.RoleRef, b.Subjects, namespace)...)
		}
	}
	return rules
}

// granted returns the rules that a binding gives to the ServiceAccount.
func (m manifest) granted(ref rbacv1.RoleRef, subjects []rbacv1.Subject, namespace string) []rbacv1.PolicyRule {
	account := rbacv1.Subject{Kind: rbacv1.ServiceAccountKind, Name: m.account(), Namespace: namespaceOf(m.set)}
	bound := slices.ContainsFunc(subjects, func(s rbacv1.Subject) bool {
		s.Namespace = cmp.Or(s.Namespace, namespace)
		return s == account
	})
	if !bound || cmp.Or(ref.APIGroup, rbacv1.GroupName) != rbacv1.GroupName {
		return nil
	}

	if role, ok := m.find(ref.Kind, "", ref.Name).(*rbacv1.ClusterRole); ok {
		return role.Rules
	}
	if role, ok := m.find(ref.Kind, namespace, ref.Name).(*rbacv1.Role); ok && namespace != "" {
		return role.Rules
	}
	return nil
}
