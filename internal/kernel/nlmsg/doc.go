// Package nlmsg frames the messages and attributes of netlink, and exchanges them with the kernel. Packages nl, nft and
// conntrack give them their meaning.
//
// The sockets of netlink libraries allocate a buffer for each answer and wake the thread of Go's poller, which together
// cost more than most requests. A [Socket] blocks, and answers are decoded in its one buffer.
package nlmsg
