// Package hostnet reads the host state that matters to every overlay backend: the underlay link and its MTU, the
// forwarding and rp_filter sysctls, and foreign routes and routing rules that divert pod traffic. [Routes] looks up
// single routes and links.
//
// It also has the code with which backends check a topology that was built by hand ([Fault]), and write the entries on
// their devices ([Entries]) and their routes.
//
// A backend that dumps its routes anyway passes the foreign ones to [Conflicts]. For any other backend, the agent runs
// a [RouteMonitor].
package hostnet
