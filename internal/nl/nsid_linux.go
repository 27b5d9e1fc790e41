package nl

import "github.com/cnikit/cnikit/internal/netns"

// NamespaceID returns the number by which links of this namespace refer to another namespace, or -1 if it does not have one.
func (c *Conn) NamespaceID(other *netns.NS) (id int, err error) {
	c.requests.RLock()
	defer c.requests.RUnlock()
	if c.closed {
		return -1, errClosed
	}
	err = other.WithFd(func(fd int) (err error) {
		id, err = c.plain.GetNetNsIdByFd(fd)
		return err
	})
	return id, err
}
