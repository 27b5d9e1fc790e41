// Package hostnet reads the facts of a host that matter to every overlay backend: the underlay link and its MTU, the
// sysctls for forwarding and reverse path filters, and foreign routes and routing rules that take packets for pods.
//
// It also has the code with which backends write the entries on their devices ([Entries]) and their routes.
//
// A backend that dumps its routes anyway passes the foreign ones to [Conflicts]. For any other backend, the agent runs
// a [RouteMonitor].
package hostnet
