// Package document reads JSON files and handles the mistakes that users often make: a byte order
// mark, an extra comma, a duplicate key, or a pipe instead of a file. Every reader of such files
// uses it, so that all accept the same texts and report the same mistakes.
//
// A [Memo] keeps the plugins of one process from parsing the same request again.
package document
