// Package ordered has JSON objects whose members keep their order and their text, so that a
// configuration or a result is passed on without loss: numbers are never converted to
// float64, and unknown members are kept. Its functions avoid the parts of package json whose first use is slow,
// because a plugin is a new process for each request.
package ordered
