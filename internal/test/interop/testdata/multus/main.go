// Command multus replaces the thin form of the plugin of that name, whose module is not
// available everywhere: it attaches containers to one more network list, through libcni and
// with a cache of its own. Like the original it forgets a container after its first DEL, even
// if that failed.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"

	"github.com/containernetworking/cni/libcni"
	"github.com/containernetworking/cni/pkg/skel"
	"github.com/containernetworking/cni/pkg/types"
	"github.com/containernetworking/cni/pkg/version"
)

const stateDir = "/var/lib/cni/multus"

func main() {
	skel.PluginMainFuncs(skel.CNIFuncs{Add: add, Check: check, Del: del, GC: gc, Status: status}, version.All,
		"stand-in for multus")
}

// delegate is the network list of a configuration.
type delegate struct {
	*libcni.CNIConfig
	list    *libcni.NetworkConfigList
	version string
}

func open(args *skel.CmdArgs) (*delegate, error) {
	var config struct {
		CNIVersion     string `json:"cniVersion"`
		ClusterNetwork string `json:"clusterNetwork"`
	}
	if err := json.Unmarshal(args.StdinData, &config); err != nil {
		return nil, err
	}
	list, err := libcni.ConfListFromFile(config.ClusterNetwork)
	if err != nil {
		return nil, err
	}
	path := filepath.SplitList(os.Getenv("CNI_PATH"))
	return &delegate{libcni.NewCNIConfigWithCacheDir(path, stateDir, nil), list, config.CNIVersion}, nil
}

func attachment(args *skel.CmdArgs) *libcni.RuntimeConf {
	return &libcni.RuntimeConf{ContainerID: args.ContainerID, NetNS: args.Netns, IfName: args.IfName,
		Args: [][2]string{{"IgnoreUnknown", "true"}, {"K8S_POD_INFRA_CONTAINER_ID", args.ContainerID}}}
}

func add(args *skel.CmdArgs) error {
	d, err := open(args)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(stateDir, 0o700); err != nil {
		return err
	}
	if err := os.WriteFile(filepath.Join(stateDir, args.ContainerID), d.list.Bytes, 0o600); err != nil {
		return err
	}
	result, err := d.AddNetworkList(context.Background(), d.list, attachment(args))
	if err != nil {
		return err
	}
	return types.PrintResult(result, d.version)
}

func check(args *skel.CmdArgs) error {
	d, err := open(args)
	if err != nil {
		return err
	}
	return d.CheckNetworkList(context.Background(), d.list, attachment(args))
}

func del(args *skel.CmdArgs) error {
	d, err := open(args)
	if err != nil {
		return err
	}
	if os.Remove(filepath.Join(stateDir, args.ContainerID)) != nil {
		return nil
	}
	return d.DelNetworkList(context.Background(), d.list, attachment(args))
}

// gc treats all cached attachments as valid.
func gc(args *skel.CmdArgs) error {
	d, err := open(args)
	if err != nil {
		return err
	}
	cached, err := d.GetCachedAttachments("")
	if err != nil {
		return err
	}
	valid := []types.GCAttachment{}
	for _, a := range cached {
		valid = append(valid, types.GCAttachment{ContainerID: a.ContainerID, IfName: a.IfName})
	}
	return d.GCNetworkList(context.Background(), d.list, &libcni.GCArgs{ValidAttachments: valid})
}

func status(args *skel.CmdArgs) error {
	d, err := open(args)
	if err != nil {
		return err
	}
	if err := d.GetStatusNetworkList(context.Background(), d.list); err != nil {
		return fmt.Errorf("status of the delegate: %w", err)
	}
	return nil
}
