// Package callbacks connects cni.Main with package fromskel, whose callbacks expect a process of their own. Main puts a
// [History] into the context, fromskel keeps it, and Main reads it before it retries a DEL or rewords its error.
//
// It also has the rule by which both packages decide whether a DEL passes on the path of a namespace that is gone.
package callbacks
