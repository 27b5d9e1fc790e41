package kube

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"net"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay/overlaytest"
)

// These directories are on each node.
const (
	podDir     = "/var/lib/kubelet"
	accountDir = podDir + "/serviceaccount"
)

// A container is one of a pod's containers on a node.
type container struct {
	corev1.Container
	manifest manifest
	image    *image
	node     *overlaytest.Node
	root     string // an empty directory
	apiPort  string
}

// command returns the program and the arguments with which the container starts.
func (c container) command() []string {
	switch {
	case len(c.Command) > 0:
		return slices.Concat(c.Command, c.Args)
	case len(c.Args) > 0:
		return slices.Concat(c.image.entrypoint, c.Args)
	}
	return slices.Concat(c.image.entrypoint, c.image.cmd)
}

// replaceNext makes the node's next process run these arguments in this container.
func (c container) replaceNext(args []string) {
	usual := c.node.Prepare
	c.node.Prepare = func(cmd *exec.Cmd) error {
		c.node.Prepare = usual
		return c.prepare(cmd, args)
	}
}

func (c container) run(args []string) error {
	c.replaceNext(args)
	_, err := c.node.Run(args...)
	return err
}

// runInitContainers runs those that have this container's image and are not sidecars.
func (c container) runInitContainers() error {
	for _, spec := range c.manifest.pod().InitContainers {
		if spec.Image != c.Image || spec.RestartPolicy != nil {
			continue
		}
		c.Container = spec
		if err := c.run(c.command()); err != nil {
			return err
		}
	}
	return nil
}

func (c container) dial(ctx context.Context, network, address string) (conn net.Conn, _ error) {
	err := c.node.Namespace.Do(func() (err error) {
		conn, err = new(net.Dialer).DialContext(ctx, network, address)
		return err
	})
	return conn, err
}

// prepare makes cmd run a program of the image in the container. It is called on a thread in the node.
func (c container) prepare(cmd *exec.Cmd, args []string) error {
	env, err := c.environment()
	if err != nil {
		return err
	}
	cmd.Env, cmd.Args = nil, nil
	for name, value := range env {
		cmd.Env = append(cmd.Env, name+"="+value)
	}
	for _, arg := range args {
		cmd.Args = append(cmd.Args, expand(arg, env))
	}
	if cmd.Path, err = c.image.lookPath(cmd.Args[0]); err != nil {
		return err
	}

	mounts, err := c.mounts()
	if err != nil {
		return err
	}
	security := c.manifest.security(c.Container)
	return rig.Container{
		Root: c.root, Mounts: mounts, ReadOnly: valueOf(security.ReadOnlyRootFilesystem),
		Privileged: valueOf(security.Privileged), Capabilities: capabilities(security),
		User: uint32(valueOf(security.RunAsUser)),
	}.Enter(cmd)
}

// expand replaces each $(NAME).
func expand(text string, env map[string]string) string {
	for name, value := range env {
		text = strings.ReplaceAll(text, "$("+name+")", value)
	}
	return text
}

func (c container) environment() (map[string]string, error) {
	set, ip := c.manifest.set, c.node.Addresses[0]
	fields := map[string]string{
		"metadata.name": set.Name + "-x7k2p", "metadata.namespace": namespaceOf(set), "metadata.uid": "pod-" + c.node.UID,
		"spec.nodeName": c.node.Name, "spec.serviceAccountName": c.manifest.account(),
		"status.hostIP": ip, "status.podIP": ip,
	}

	env := maps.Clone(c.image.env)
	for _, v := range c.Env {
		switch from := valueOf(v.ValueFrom); {
		case from.FieldRef != nil:
			env[v.Name] = fields[from.FieldRef.FieldPath]
			if env[v.Name] == "" {
				return nil, fmt.Errorf("fieldPath=%s: is unknown; use one of %v",
					from.FieldRef.FieldPath, slices.Sorted(maps.Keys(fields)))
			}
		case from.ConfigMapKeyRef != nil:
			data, err := c.configMap(from.ConfigMapKeyRef.Name, from.ConfigMapKeyRef.Optional)
			if err != nil {
				return nil, err
			}
			env[v.Name] = data[from.ConfigMapKeyRef.Key]
		default:
			env[v.Name] = expand(v.Value, env)
		}
	}

	if name, found := env["NODE_NAME"]; found && name != c.node.Name { // the agent would wait for that Node
		return nil, fmt.Errorf("NODE_NAME=%s: is not the node's name; use the fieldPath spec.nodeName", name)
	}

	// These come last, because the manifest may name a real API server.
	env["KUBERNETES_SERVICE_HOST"], env["KUBERNETES_SERVICE_PORT"] = "127.0.0.1", c.apiPort
	return env, nil
}

func (c container) configMap(name string, optional *bool) (map[string]string, error) {
	found, ok := c.manifest.find("ConfigMap", namespaceOf(c.manifest.set), name).(*corev1.ConfigMap)
	if !ok && !valueOf(optional) {
		return nil, fmt.Errorf("configMap=%s: is not in the manifest; add it, or make it optional", name)
	}
	return valueOf(found).Data, nil
}

// mounts returns the image's files, the ServiceAccount's token and the volumes.
func (c container) mounts() ([]rig.Mount, error) {
	m, all := c.manifest, slices.Clone(c.image.files)
	account, _ := m.find("ServiceAccount", namespaceOf(m.set), m.account()).(*corev1.ServiceAccount)
	automount := cmp.Or(m.pod().AutomountServiceAccountToken, valueOf(account).AutomountServiceAccountToken)
	if automount == nil || *automount {
		all = append(all, rig.Mount{From: accountDir, To: "/var/run/secrets/kubernetes.io/serviceaccount", ReadOnly: true})
	}

	for _, mount := range c.VolumeMounts {
		from, err := c.source(m.volume(mount.Name))
		if err != nil {
			return nil, fmt.Errorf("volume %s: %w", mount.Name, err)
		}
		from = path.Join(from, path.Join("/", mount.SubPath))
		all = append(all, rig.Mount{From: from, To: mount.MountPath, ReadOnly: mount.ReadOnly})
	}
	return all, nil
}

// source prepares a volume, and returns its path.
func (c container) source(v *corev1.Volume) (_ string, err error) {
	if v.HostPath != nil {
		return c.hostPath(onNode(v.HostPath.Path), valueOf(v.HostPath.Type))
	}

	dir := c.node.Path(path.Join(podDir, "volumes", v.Name))
	if _, err := os.Stat(dir); err == nil {
		return dir, nil // the agent may be reading it
	}

	var files map[string]string
	if v.ConfigMap != nil {
		if files, err = c.configMap(v.ConfigMap.Name, v.ConfigMap.Optional); err != nil {
			return "", err
		}
	}
	return dir, writeFiles(dir, files)
}

// onNode cleans a path, and follows the link /var/run.
func onNode(name string) string {
	name = path.Join("/", name)
	if strings.HasPrefix(name+"/", "/var/run/") {
		return strings.TrimPrefix(name, "/var")
	}
	return name
}

// hostPath returns a path in /proc, in /sys or among the node's own files, so that no manifest changes the machine's.
func (c container) hostPath(name string, kind corev1.HostPathType) (string, error) {
	info, missing := os.Stat(name)
	if strings.HasPrefix(name+"/", "/proc/") || strings.HasPrefix(name+"/", "/sys/") {
		return name, missing
	}

	own, isDir := c.node.Path(name), missing == nil && info.IsDir()
	switch kind {
	case corev1.HostPathUnset:
		isDir = isDir || missing != nil
	case corev1.HostPathDirectoryOrCreate:
		isDir = true
	case corev1.HostPathFileOrCreate:
		isDir = false
	case corev1.HostPathDirectory, corev1.HostPathFile, corev1.HostPathSocket, corev1.HostPathCharDev:
		if missing != nil || isDir != (kind == corev1.HostPathDirectory) {
			return "", fmt.Errorf("hostPath=%s: a new node has no such %s; use DirectoryOrCreate, or create it in the test",
				name, kind)
		}
	default:
		return "", fmt.Errorf("type=%s: is unknown; use one such as DirectoryOrCreate", kind)
	}

	if isDir {
		return own, os.MkdirAll(own, 0o755)
	}
	if info, err := os.Stat(own); err == nil && !info.IsDir() {
		return own, nil
	}
	return own, writeFiles(filepath.Dir(own), map[string]string{filepath.Base(own): ""})
}

func writeFiles(dir string, files map[string]string) error {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	for name, content := range files {
		if err := os.WriteFile(filepath.Join(dir, filepath.Base(name)), []byte(content), 0o644); err != nil {
			return err
		}
	}
	return nil
}

// security returns a container's settings, with those that it inherits from the pod.
func (m manifest) security(c corev1.Container) corev1.SecurityContext {
	own, pod := valueOf(c.SecurityContext), valueOf(m.pod().SecurityContext)
	own.RunAsUser = cmp.Or(own.RunAsUser, pod.RunAsUser)
	own.RunAsNonRoot = cmp.Or(own.RunAsNonRoot, pod.RunAsNonRoot)
	return own
}

// capabilities returns a container's capabilities as bits.
func capabilities(s corev1.SecurityContext) uint64 {
	if valueOf(s.Privileged) {
		return math.MaxUint64
	}

	const containerdDefault = 0xa80425fb
	changes := valueOf(s.Capabilities)
	added, dropped := capabilityBits(changes.Add...), capabilityBits(changes.Drop...)
	if dropped == math.MaxUint64 {
		return added
	}
	return (containerdDefault | added) &^ dropped
}

// capabilityBits ignores unknown names.
func capabilityBits(names ...corev1.Capability) (bits uint64) {
	byNumber := strings.Fields(`CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP
		LINUX_IMMUTABLE NET_BIND_SERVICE NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE SYS_RAWIO SYS_CHROOT
		SYS_PTRACE SYS_PACCT SYS_ADMIN SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG MKNOD LEASE AUDIT_WRITE
		AUDIT_CONTROL SETFCAP MAC_OVERRIDE MAC_ADMIN SYSLOG WAKE_ALARM BLOCK_SUSPEND AUDIT_READ PERFMON BPF
		CHECKPOINT_RESTORE`)

	for _, name := range names {
		upper := strings.ToUpper(string(name))
		if upper == "ALL" {
			return math.MaxUint64
		}
		if number := slices.Index(byNumber, upper); number >= 0 {
			bits |= 1 << number
		}
	}
	return bits
}
