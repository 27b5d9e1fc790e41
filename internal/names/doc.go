// Package names has the rules for the names in CNI configurations, runtimes and the kernel.
// Every package that accepts such a name uses these rules, so that all packages accept the
// same names. A function returns the reason why a name is invalid, as text that follows the
// name ("is longer than 15 bytes"), and "" for a valid name.
//
// It also has the names by which our test kits tell a plugin that there is no namespace or no Kubernetes API, and
// the paths at which a plugin finds its node agent.
package names
