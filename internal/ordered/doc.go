// Package ordered has JSON objects whose members keep their order and their text, so that a
// configuration or a result is passed on without loss: numbers are never converted to
// float64, and unknown members are kept.
package ordered
