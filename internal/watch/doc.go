// Package watch reports changes of files, even if directories on their paths are replaced.
//
// All files of a call share one instance of inotify; the kernel allows 128 instances per user by default,
// for all processes of the user. Without an instance the files are checked every five seconds, and a warning is logged.
package watch
