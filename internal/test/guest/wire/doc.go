// Package wire has the names and formats of the order to a guest's first process, and of its
// report. Only package guest and its command init use it.
package wire
