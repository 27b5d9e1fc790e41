// Package plugins has the plugins of the bridge + VXLAN network. Each plugin executable contains
// all plugins and selects one by its own file name, so a node needs only one file and links to it.
// [For] returns the same plugins under the name of your own program, and shows how to combine them with portmap.
//
// To add a plugin, add a line to [For] and a folder beside this one, with the name of the plugin
// and the main function of cnikit-bridge. "make image" then includes it; the Dockerfile needs a link.
package plugins
