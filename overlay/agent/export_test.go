package agent

// LateADD is how long uninstall waits for a pod whose ADD has already read the conflist.
const LateADD = lateADD
