// Package callbacks connects cni.Main with package fromskel, whose callbacks expect a process of their own. Main puts a
// [History] into the context, fromskel keeps it, and Main reads it before it retries a DEL or rewords its error.
package callbacks
