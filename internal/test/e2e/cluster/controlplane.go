package cluster

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"time"

	corev1 "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/util/cert"
)

// PodRanges are the ranges from which a Node gets a /24 and a /64.
const PodRanges = "10.244.0.0/16,fd00:10:244::/56"

// The underlay is 192.0.2.0/24 (RFC 5737), and for IPv6 a part of 2001:db8::/32 (RFC 3849): the control plane has the
// first address, the nodes have the addresses from firstNode on.
const (
	apiHost   = "192.0.2.1"
	apiPort   = 6443
	underlay4 = "192.0.2.0/24"
	underlay6 = "2001:db8:192::/64"
	firstNode = 11

	serviceCIDRs   = "10.96.0.0/16,fd00:10:96::/108"
	firstService4  = "10.96.0.1"
	firstService6  = "fd00:10:96::1"
	dnsService     = "10.96.0.10"
	etcdURL        = "http://127.0.0.1:2379"
	etcdPeerURL    = "http://127.0.0.1:2380"
	apiQPS         = 2000 // per second; the default of 20 takes minutes for a thousand Nodes
	nodeMonitor    = "500ms"
	serviceAccount = "https://kubernetes.default.svc"
)

func apiURL() string { return "https://" + net.JoinHostPort(apiHost, strconv.Itoa(apiPort)) }

// controlPlane is the machine with etcd, the API server, the controller manager and the
// scheduler.
type controlPlane struct {
	*machine
	dir, logs string
	binaries  Binaries
	nodeGrace time.Duration
	token     string // of the user admin, in the group system:masters
	config    *rest.Config
	core      *corev1.CoreV1Client

	etcd, api, controller, scheduler *component
}

// newControlPlane starts the machine and writes the files of the components.
func newControlPlane(ctx context.Context, name, dir string, group *os.File, o Options) (_ *controlPlane, err error) {
	p := &controlPlane{
		dir: dir, logs: filepath.Join(dir, "logs"), binaries: o.Binaries, nodeGrace: o.NodeGrace, token: rand.Text(),
	}
	if err := os.MkdirAll(p.logs, 0o755); err != nil {
		return nil, fmt.Errorf("start control plane: %w", err)
	}
	if p.machine, err = newMachine(ctx, name, group); err != nil {
		return nil, err
	}
	if err := p.certify(); err != nil {
		return nil, errors.Join(err, p.off(context.WithoutCancel(ctx)))
	}
	return p, nil
}

// certify makes a new certificate for the API server, and the configurations of its clients. The key also signs the
// tokens of service accounts.
func (p *controlPlane) certify() error {
	addrs := []net.IP{net.ParseIP(apiHost), net.ParseIP(firstService4), net.ParseIP(firstService6), net.IPv4(127, 0, 0, 1)}
	names := []string{"kubernetes", "kubernetes.default", "kubernetes.default.svc", "localhost"}
	chain, key, err := cert.GenerateSelfSignedCertKey("kube-apiserver", addrs, names) // the server, then its authority
	if err != nil {
		return fmt.Errorf("make credentials: %w", err)
	}
	const name = "cnikit-e2e"
	kubeconfig, err := json.MarshalIndent(entry{ // every reader of a kubeconfig accepts JSON
		"apiVersion": "v1", "kind": "Config", "current-context": name,
		"clusters": []entry{{"name": name, "cluster": entry{"server": apiURL(), "certificate-authority-data": chain}}},
		"users":    []entry{{"name": name, "user": entry{"token": p.token}}},
		"contexts": []entry{{"name": name, "context": entry{"cluster": name, "user": name}}},
	}, "", "  ")
	err = errors.Join(err,
		os.WriteFile(p.path("apiserver.crt"), chain, 0o600),
		os.WriteFile(p.path("apiserver.key"), key, 0o600),
		os.WriteFile(p.path("tokens.csv"), []byte(p.token+",admin,admin,system:masters\n"), 0o600),
		os.WriteFile(p.kubeconfig(), kubeconfig, 0o600))
	if err != nil {
		return fmt.Errorf("make credentials: %w", err)
	}
	p.config = &rest.Config{
		Host: apiURL(), BearerToken: p.token, TLSClientConfig: rest.TLSClientConfig{CAData: chain}, Dial: p.dial,
		QPS: -1, // no limit
	}
	p.core, err = corev1.NewForConfig(p.config)
	return err
}

// entry is an object in JSON.
type entry map[string]any

// dial connects from the machine's namespace, even if the caller is in another one.
func (p *controlPlane) dial(ctx context.Context, network, address string) (conn net.Conn, err error) {
	err = p.ns.Do(func() error {
		var d net.Dialer
		conn, err = d.DialContext(ctx, network, address) // an address, not a name: other goroutines do not dial
		return err
	})
	return conn, err
}

func (p *controlPlane) path(name string) string { return filepath.Join(p.dir, name) }
func (p *controlPlane) kubeconfig() string      { return p.path("kubeconfig") }
func (p *controlPlane) store() string           { return p.path("etcd") }

// startStore starts etcd and, at the same time, the API server, which waits for etcd.
func (p *controlPlane) startStore() (err error) {
	p.etcd, err = p.component("etcd",
		"--name=etcd", "--data-dir="+p.store(), "--unsafe-no-fsync",
		"--listen-client-urls="+etcdURL, "--advertise-client-urls="+etcdURL,
		"--listen-peer-urls="+etcdPeerURL, "--initial-advertise-peer-urls="+etcdPeerURL,
		"--initial-cluster=etcd="+etcdPeerURL)
	if err != nil {
		return err
	}
	return p.startAPI()
}

func (p *controlPlane) startAPI() (err error) {
	if p.api.runs() {
		return errors.New("start kube-apiserver: it runs")
	}
	p.api, err = p.component("kube-apiserver",
		"--etcd-servers="+etcdURL, "--bind-address=0.0.0.0", "--secure-port="+strconv.Itoa(apiPort),
		"--advertise-address="+apiHost,
		"--tls-cert-file="+p.path("apiserver.crt"), "--tls-private-key-file="+p.path("apiserver.key"),
		"--token-auth-file="+p.path("tokens.csv"), "--authorization-mode=RBAC",
		"--service-account-issuer="+serviceAccount,
		"--service-account-key-file="+p.path("apiserver.key"), "--service-account-signing-key-file="+p.path("apiserver.key"),
		"--service-cluster-ip-range="+serviceCIDRs, "--allow-privileged=true",
		"--kubelet-preferred-address-types=InternalIP", "--profiling=false")
	return err
}

// awaitAPI waits until a health check of the API server succeeds.
func (p *controlPlane) awaitAPI(ctx context.Context, path string) error {
	return await(ctx, "the API server passes "+path, func(ctx context.Context) error {
		return p.core.RESTClient().Get().AbsPath(path).Do(ctx).Error()
	}, p.etcd, p.api)
}

// startControllers starts the controller manager and the scheduler.
func (p *controlPlane) startControllers() (err error) {
	common := []string{
		"--kubeconfig=" + p.kubeconfig(), "--leader-elect=false", "--authentication-skip-lookup",
		"--bind-address=127.0.0.1", "--profiling=false",
		"--kube-api-qps=" + strconv.Itoa(apiQPS), "--kube-api-burst=" + strconv.Itoa(2*apiQPS),
	}
	p.controller, err = p.component("kube-controller-manager", append([]string{
		"--cert-dir=" + p.path("controller-certs"),
		"--allocate-node-cidrs", "--cluster-cidr=" + PodRanges,
		"--service-cluster-ip-range=" + serviceCIDRs,
		"--service-account-private-key-file=" + p.path("apiserver.key"),
		"--root-ca-file=" + p.path("apiserver.crt"),
		"--node-monitor-period=" + nodeMonitor, "--node-monitor-grace-period=" + p.nodeGrace.String(),
	}, common...)...)
	if err != nil {
		return err
	}
	p.scheduler, err = p.component("kube-scheduler",
		append([]string{"--cert-dir=" + p.path("scheduler-certs")}, common...)...)
	return err
}

func (p *controlPlane) component(name string, args ...string) (*component, error) {
	return p.startComponent(p.logs, name, nil, p.binaries.Path("kube/"+name), args...)
}
