// Command plugin stands in for flannel's CNI plugin, whose module not every proxy serves. It leaves the same state on
// a node: ADD makes a configuration of bridge and host-local from flanneld's subnet file, stores it under the ID of the
// container, and runs bridge. DEL runs bridge with the stored file, and does nothing without one.
package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

const (
	subnetFile = "/run/flannel/subnet.env"
	recordsDir = "/var/lib/cni/flannel"
)

type object = map[string]any

func main() {
	var err error
	record := filepath.Join(recordsDir, os.Getenv("CNI_CONTAINERID"))
	switch os.Getenv("CNI_COMMAND") {
	case "VERSION":
		fmt.Println(`{"cniVersion": "1.0.0", "supportedVersions": ["0.3.0", "0.3.1", "0.4.0", "1.0.0"]}`)
	case "ADD":
		err = add(record)
	case "DEL":
		err = del(record)
	}
	if err == nil {
		return
	}
	if printed := new(exec.ExitError); !errors.As(err, &printed) {
		_ = json.NewEncoder(os.Stdout).Encode(object{"code": 999, "msg": err.Error()})
	}
	os.Exit(1)
}

func add(record string) error {
	var given struct {
		Name, CNIVersion string
		Delegate         object
	}
	if err := json.NewDecoder(os.Stdin).Decode(&given); err != nil {
		return err
	}
	config, err := ofNode()
	if err != nil {
		return err
	}
	config["name"], config["cniVersion"] = given.Name, given.CNIVersion
	maps.Copy(config, given.Delegate)
	text, err := json.Marshal(config)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(recordsDir, 0o700); err != nil {
		return err
	}
	if err := os.WriteFile(record, text, 0o600); err != nil {
		return err
	}
	return delegate(text)
}

// ofNode returns the keys that follow from the subnet file.
func ofNode() (object, error) {
	text, err := os.ReadFile(subnetFile)
	if err != nil {
		return nil, err
	}
	config := object{"type": "bridge", "isGateway": true}
	var ranges [][]object
	var routes []object
	for line := range strings.FieldsSeq(string(text)) {
		key, value, _ := strings.Cut(line, "=")
		prefix, _ := netip.ParsePrefix(value) // other keys do not use it
		switch {
		case strings.HasSuffix(key, "_SUBNET"):
			ranges = append(ranges, []object{{"subnet": prefix.Masked()}})
		case strings.HasSuffix(key, "_NETWORK"):
			routes = append(routes, object{"dst": prefix})
		case key == "FLANNEL_MTU":
			config["mtu"] = json.Number(value)
		case key == "FLANNEL_IPMASQ":
			config["ipMasq"] = value != "true"
		}
	}
	config["ipam"] = object{"type": "host-local", "ranges": ranges, "routes": routes}
	return config, nil
}

func del(record string) error {
	text, err := os.ReadFile(record)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err == nil {
		err = delegate(text)
	}
	if err != nil {
		return err
	}
	return os.Remove(record)
}

// delegate runs the plugin that a configuration names, with the environment of this process.
func delegate(config []byte) error {
	var plugin struct{ Type string }
	if err := json.Unmarshal(config, &plugin); err != nil {
		return err
	}
	if err := os.Setenv("PATH", os.Getenv("CNI_PATH")+":"+os.Getenv("PATH")); err != nil {
		return err
	}
	program, err := exec.LookPath(plugin.Type) // CNI_PATH comes first, because iproute2 also has a bridge
	if err != nil {
		return err
	}
	cmd := exec.Command(program)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = bytes.NewReader(config), os.Stdout, os.Stderr
	return cmd.Run()
}
