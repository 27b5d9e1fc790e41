// Package kubeca reads the CA file of a Kubernetes client, so that all sources follow a replaced file in the same way.
package kubeca
