// Package loopback is the CNI plugin that brings up the interface lo of a container. containerd runs a plugin of type
// "loopback" for each pod, and cannot start pods without one.
//
// Pass the handler of [Plugin] to [cni.Main]. The plugin has no configuration, and works on lo whatever CNI_IFNAME is.
//
// ADD returns the result of the reference plugin: prevResult if there is one, else lo with its first loopback address
// of each family. CHECK fails while lo is down. DEL sets lo down. Unlike the reference plugin, it leaves lo up for
// the other interfaces of the container, unless CNI_IFNAME is lo.
package loopback
