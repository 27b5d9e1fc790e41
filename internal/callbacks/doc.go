// Package callbacks connects cni.Main with package fromskel, whose callbacks expect a process of their own. Main puts a
// [History] into the context, fromskel keeps it, and Main reads it before it retries a DEL or rewords its error.
//
// Both packages also ask [LeadsNowhere] whether a DEL may get the path of a namespace that is gone.
package callbacks
