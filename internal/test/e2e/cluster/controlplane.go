package cluster

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	corev1 "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/util/cert"

	"github.com/cnikit/cnikit/cni/cnitest"
)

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
	dir, logs    string
	binaries     Binaries
	clusterCIDRs []string
	nodeGrace    time.Duration
	credentials  *credentials
	config       *rest.Config
	core         *corev1.CoreV1Client

	etcd, api, controller, scheduler *component
}

// newControlPlane starts the machine and writes the files of the components.
func newControlPlane(ctx context.Context, name, dir string, group *os.File, o Options) (_ *controlPlane, err error) {
	p := &controlPlane{
		dir: dir, logs: filepath.Join(dir, "logs"), binaries: o.Binaries,
		clusterCIDRs: o.ClusterCIDRs, nodeGrace: o.NodeGrace, credentials: &credentials{dir: dir, token: rand.Text()},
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

// certify makes a new certificate for the API server, and the configurations of its clients.
func (p *controlPlane) certify() (err error) {
	addrs := []net.IP{net.ParseIP(apiHost), net.ParseIP(firstService4), net.ParseIP(firstService6), net.IPv4(127, 0, 0, 1)}
	names := []string{"kubernetes", "kubernetes.default", "kubernetes.default.svc", "localhost"}
	if err := p.credentials.write(addrs, names); err != nil {
		return err
	}
	p.config = restConfig(p.ns, p.credentials)
	if p.core, err = corev1.NewForConfig(p.config); err != nil {
		return err
	}
	return writeKubeconfig(p.kubeconfig(), p.credentials)
}

func (p *controlPlane) kubeconfig() string { return filepath.Join(p.dir, "kubeconfig") }

// join assigns the machine's address.
func (p *controlPlane) join(ctx context.Context, u *underlay) error {
	return u.join(ctx, p.ns, netip.MustParseAddr(apiHost))
}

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
	c := p.credentials
	p.api, err = p.component("kube-apiserver",
		"--etcd-servers="+etcdURL, "--bind-address=0.0.0.0", "--secure-port="+strconv.Itoa(apiPort),
		"--advertise-address="+apiHost,
		"--tls-cert-file="+c.path("apiserver.crt"), "--tls-private-key-file="+c.path("apiserver.key"),
		"--token-auth-file="+c.path("tokens.csv"), "--authorization-mode=RBAC",
		"--service-account-issuer="+serviceAccount,
		"--service-account-key-file="+c.path("apiserver.key"), "--service-account-signing-key-file="+c.path("apiserver.key"),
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
		"--cert-dir=" + filepath.Join(p.dir, "controller-certs"),
		"--allocate-node-cidrs", "--cluster-cidr=" + strings.Join(p.clusterCIDRs, ","),
		"--service-cluster-ip-range=" + serviceCIDRs,
		"--service-account-private-key-file=" + p.credentials.path("apiserver.key"),
		"--root-ca-file=" + p.credentials.path("apiserver.crt"),
		"--node-monitor-period=" + nodeMonitor, "--node-monitor-grace-period=" + p.nodeGrace.String(),
	}, common...)...)
	if err != nil {
		return err
	}
	p.scheduler, err = p.component("kube-scheduler",
		append([]string{"--cert-dir=" + filepath.Join(p.dir, "scheduler-certs")}, common...)...)
	return err
}

func (p *controlPlane) component(name string, args ...string) (*component, error) {
	return p.startComponent(p.logs, name, nil, p.binaries.Path("kube/"+name), args...)
}

// credentials are the files by which the components authenticate each other, in one directory: the API server's
// certificate and key, which also signs the tokens of service accounts, and the token of an administrator.
type credentials struct {
	dir   string
	ca    []byte // PEM
	token string // of the user admin, in the group system:masters
}

// write writes the files, with a new certificate.
func (c *credentials) write(addrs []net.IP, names []string) error {
	certificates, key, err := cert.GenerateSelfSignedCertKey("kube-apiserver", addrs, names)
	if err != nil {
		return fmt.Errorf("make credentials: %w", err)
	}
	c.ca = certificates // of the server, then of its authority
	for name, data := range map[string][]byte{
		"apiserver.crt": certificates, "apiserver.key": key, "tokens.csv": []byte(c.token + ",admin,admin,system:masters\n"),
	} {
		if err := os.WriteFile(c.path(name), data, 0o600); err != nil {
			return fmt.Errorf("make credentials: %w", err)
		}
	}
	return nil
}

func (c *credentials) path(name string) string { return filepath.Join(c.dir, name) }

// restConfig returns the configuration of a client in this process, as administrator. Its connections start in the
// namespace, even if the caller is in another one.
func restConfig(inside *cnitest.Namespace, c *credentials) *rest.Config {
	return &rest.Config{
		Host:            apiURL(),
		BearerToken:     c.token,
		TLSClientConfig: rest.TLSClientConfig{CAData: c.ca},
		QPS:             -1, // no limit
		Dial: func(ctx context.Context, network, address string) (conn net.Conn, err error) {
			err = inside.Do(func() error {
				var d net.Dialer
				conn, err = d.DialContext(ctx, network, address) // an address, not a name: other goroutines do not dial
				return err
			})
			return conn, err
		},
	}
}

// writeKubeconfig writes the same configuration for programs on the underlay. The file is JSON, which every reader of a
// kubeconfig accepts.
func writeKubeconfig(file string, c *credentials) error {
	const name = "cnikit-e2e"
	type entry map[string]any
	data, err := json.MarshalIndent(entry{
		"apiVersion": "v1", "kind": "Config", "current-context": name,
		"clusters": []entry{{"name": name, "cluster": entry{"server": apiURL(), "certificate-authority-data": c.ca}}},
		"users":    []entry{{"name": name, "user": entry{"token": c.token}}},
		"contexts": []entry{{"name": name, "context": entry{"cluster": name, "user": name}}},
	}, "", "  ")
	if err != nil {
		return fmt.Errorf("write kubeconfig: %w", err)
	}
	if err := os.WriteFile(file, data, 0o600); err != nil {
		return fmt.Errorf("write kubeconfig: %w", err)
	}
	return nil
}
