// Command multus stands in for the thin plugin of that name, whose module not every proxy serves. It attaches a pod to
// the first of its delegates, and then to each NetworkAttachmentDefinition in the pod's annotation. Like the original,
// it lets a pod name the definitions of any namespace, and forgets a pod after its first DEL.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/containernetworking/cni/libcni"
	"github.com/containernetworking/cni/pkg/skel"
	"github.com/containernetworking/cni/pkg/types"
	"github.com/containernetworking/cni/pkg/version"
)

const stateDir = "/var/lib/cni/multus"

type object = map[string]any

type config struct {
	CNIVersion    string
	Kubeconfig    string
	Kubectl       string // The original has no such key, because it links a client.
	Delegates     []object
	RuntimeConfig object
}

// attachment is one interface of a pod.
type attachment struct {
	List    object
	Runtime libcni.RuntimeConf
}

// selection is an entry of the annotation.
type selection struct {
	Name, Namespace string
	IPs             []string
	MAC             string
	Args            object `json:"cni-args"`
}

func main() {
	ctx := context.Background() //nolint:forbidigo // main owns the process
	funcs := skel.CNIFuncs{
		Add: func(args *skel.CmdArgs) error { return add(ctx, args) },
		Del: func(args *skel.CmdArgs) error { return del(ctx, args) },
	}
	skel.PluginMainFuncs(funcs, version.All, "stand-in for multus")
}

func add(ctx context.Context, args *skel.CmdArgs) error {
	var c config
	if err := json.Unmarshal(args.StdinData, &c); err != nil {
		return err
	}
	attachments, err := c.attachments(args)
	if err != nil {
		return err
	}

	// The runtime sends DEL after a failure, which then finds this record.
	record, err := json.Marshal(attachments)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(stateDir, 0o700); err != nil {
		return err
	}
	if err := os.WriteFile(filepath.Join(stateDir, args.ContainerID), record, 0o600); err != nil {
		return err
	}

	var results []types.Result
	for _, a := range attachments {
		list, err := a.list()
		if err != nil {
			return err
		}
		result, err := plugins(args).AddNetworkList(ctx, list, &a.Runtime)
		if err != nil {
			return err
		}
		results = append(results, result)
	}
	return types.PrintResult(results[0], c.CNIVersion)
}

func del(ctx context.Context, args *skel.CmdArgs) error {
	file := filepath.Join(stateDir, args.ContainerID)
	record, err := os.ReadFile(file)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	var attachments []attachment
	if err := json.Unmarshal(record, &attachments); err != nil {
		return err
	}

	errs := []error{os.Remove(file)}
	for _, a := range slices.Backward(attachments) {
		a.Runtime.NetNS = args.Netns
		list, err := a.list()
		if err == nil {
			err = plugins(args).DelNetworkList(ctx, list, &a.Runtime)
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

func plugins(args *skel.CmdArgs) *libcni.CNIConfig {
	dirs := append([]string{"/opt/cni/bin"}, filepath.SplitList(args.Path)...)
	return libcni.NewCNIConfigWithCacheDir(dirs, stateDir, nil)
}

func (a attachment) list() (*libcni.NetworkConfigList, error) {
	text, err := json.Marshal(a.List)
	if err != nil {
		return nil, err
	}
	return libcni.ConfListFromBytes(text)
}

// attachments returns the interfaces that the pod asks for, after the cluster network's.
func (c config) attachments(args *skel.CmdArgs) ([]attachment, error) {
	runtime := libcni.RuntimeConf{
		ContainerID: args.ContainerID, NetNS: args.Netns, IfName: args.IfName, CapabilityArgs: c.RuntimeConfig,
	}
	pod := map[string]string{}
	for pair := range strings.SplitSeq(args.Args, ";") {
		key, value, _ := strings.Cut(pair, "=")
		pod[key] = value
		runtime.Args = append(runtime.Args, [2]string{key, value})
	}
	selections, err := c.selections(pod["K8S_POD_NAMESPACE"], pod["K8S_POD_NAME"])
	if err != nil {
		return nil, err
	}

	all := []attachment{{c.Delegates[0], runtime}}
	for i, s := range selections {
		s.Namespace = cmp.Or(s.Namespace, pod["K8S_POD_NAMESPACE"])
		list, err := c.definition(s)
		if err != nil {
			return nil, err
		}
		runtime.IfName = fmt.Sprint("net", i+1)
		runtime.CapabilityArgs = s.capabilities()
		all = append(all, attachment{list, runtime})
	}
	return all, nil
}

// selections reads a pod's annotation, which is a JSON list, or names with commas between them.
func (c config) selections(namespace, pod string) (all []selection, _ error) {
	text, err := c.get(namespace, "pod/"+pod, `{.metadata.annotations.k8s\.v1\.cni\.cncf\.io/networks}`)
	if err != nil || text == "" {
		return nil, err
	}
	if strings.Contains(text, "[") {
		err := json.Unmarshal([]byte(text), &all)
		return all, err
	}

	for name := range strings.SplitSeq(text, ",") {
		namespace, name := filepath.Split(strings.TrimSpace(name))
		all = append(all, selection{Name: name, Namespace: strings.TrimSuffix(namespace, "/")})
	}
	return all, nil
}

func (s selection) capabilities() object {
	requested := object{}
	if s.IPs != nil {
		requested["ips"] = s.IPs
	}
	if s.MAC != "" {
		requested["mac"] = s.MAC
	}
	return requested
}

// definition returns a list with the single plugin of a definition.
func (c config) definition(s selection) (object, error) {
	text, err := c.get(s.Namespace, "network-attachment-definitions/"+s.Name, "{.spec.config}")
	if err != nil {
		return nil, err
	}
	plugin := object{"name": s.Name}
	if err := json.Unmarshal([]byte(text), &plugin); err != nil {
		return nil, err
	}
	if s.Args != nil {
		plugin["args"] = object{"cni": s.Args}
	}
	return object{"cniVersion": plugin["cniVersion"], "name": plugin["name"], "plugins": []object{plugin}}, nil
}

func (c config) get(namespace, name, path string) (string, error) {
	out, err := exec.Command(c.Kubectl, "--kubeconfig="+c.Kubeconfig, "--cache-dir=/run/multus-cache",
		"-n", namespace, "get", name, "-o=jsonpath="+path).Output()
	if err != nil {
		return "", fmt.Errorf("get %s in %s: %w", name, namespace, err)
	}
	return string(out), nil
}
