// Package deploy has no code. Its tests check that the manifests, the Dockerfile and the manual fit together.
package deploy
