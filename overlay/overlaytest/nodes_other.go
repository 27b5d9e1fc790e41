//go:build !linux

package overlaytest

func (c *cluster) addNodes(int, string) { c.Fatal("nodes need Linux") }
