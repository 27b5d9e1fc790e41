// Package disk replaces files so that a reader finds either the old or the new content,
// even after a power loss. It also creates directories that survive a power loss. Errors name the
// destination, never a temporary file.
//
// It is for files that one program owns. If other writers may use the same name, a file
// must be created exclusively by link(2), as package ipam/hostlocal does.
package disk
