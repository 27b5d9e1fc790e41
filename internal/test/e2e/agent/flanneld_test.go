package agent

import (
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/cnikit/cnikit/examples/bridge-vxlan/plugins"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const (
	settleTime   = 15 * time.Second // after its last route, an agent's work still counts as the start
	period       = time.Minute      // of a measurement; it has one resync of our agent
	joinInterval = 6 * time.Second
)

// BenchmarkBesideFlanneld runs our agent, with the manifest's flags, and flanneld on one API server. It reports the
// CPU time and memory of both, and their ratios.
func BenchmarkBesideFlanneld(b *testing.B) {
	shared := start(b)
	shared.buildAsReleased()
	shared.kubectl("create", "serviceaccount", "flannel", "--namespace=kube-system")
	shared.kubectl("create", "clusterrolebinding", "flannel", "--clusterrole=cluster-admin",
		"--serviceaccount=kube-system:flannel")

	for _, nodes := range []int{100, 5000} {
		b.Run(fmt.Sprint(nodes, "-nodes"), func(b *testing.B) {
			s := shared.fresh(b)
			for n := 1; n <= nodes; n++ {
				s.registerForBoth(n)
			}

			ours, theirs := s.newRoutedHost(2), s.newRoutedHost(1) // even hosts stream lists, like the manifest
			report := func(unit string, value func(*host) float64) {
				x, y := value(ours), value(theirs)
				b.ReportMetric(x, "ours-"+unit)
				b.ReportMetric(y, "flanneld-"+unit)
				b.ReportMetric(x/y, "ratio-"+unit)
			}
			reportRate := func(unit string, work func()) {
				before, began := map[*host]float64{ours: ours.cpu(), theirs: theirs.cpu()}, time.Now()
				work()
				report(unit, func(h *host) float64 { return (h.cpu() - before[h]) / time.Since(began).Seconds() })
			}

			starts := map[*host]func(){ours: ours.startAsDeployed, theirs: theirs.startFlanneld}
			report("start-ms", func(h *host) float64 {
				starts[h]()
				h.awaitRoutes(nodes - 1)
				time.Sleep(settleTime)
				return h.cpu()
			})
			ours.awaitStatus(well)

			reportRate("idle-ms/s", func() { time.Sleep(period) })
			reportRate("joins-ms/s", func() {
				for range period / joinInterval {
					nodes++
					s.registerForBoth(nodes)
					time.Sleep(joinInterval)
				}
			})
			ours.awaitRoutes(nodes - 1)
			theirs.awaitRoutes(nodes - 1)

			report("peak-MiB", (*host).peakMemory)
			b.ReportMetric(0, "ns/op")
		})
	}
}

// buildAsReleased builds our programs with the release's Go and dependencies. It also builds flanneld, because the one
// from package binaries is not optimized.
func (s *scene) buildAsReleased() {
	build := func(module, cgo string, packages ...string) {
		args := []string{"build", "-C", module, "-trimpath", "-buildvcs=false", "-ldflags=-s -w", "-o", s.bin}
		cmd := exec.CommandContext(s.Context(), "go", append(args, packages...)...)
		cmd.Env = append(os.Environ(), testenv.Toolchain(), "CGO_ENABLED="+cgo)
		out, err := cmd.CombinedOutput()
		require.NoError(s, err, "%s", out)
	}

	const programs = "github.com/cnikit/cnikit/examples/bridge-vxlan/"
	build("../../../tools/release/pins", "0", programs+"cnikit-agent", programs+"cnikit-bridge")
	build("../flannel", "1", "github.com/flannel-io/flannel")

	combined := []string{"cnikit-portmap-bridge", "cnikit-portmap-ptp"}
	for _, plugin := range slices.AppendSeq(combined, maps.Keys(plugins.All())) { // as in the image
		if plugin != "cnikit-bridge" {
			require.NoError(s, os.Symlink("cnikit-bridge", filepath.Join(s.bin, plugin)))
		}
	}
}

// registerForBoth creates an IPv4 Node of about 8 kB with flannel's annotations.
func (s *scene) registerForBoth(number int) {
	const prefix = "flannel.alpha.coreos.com/"
	high, low := number/256, number%256
	address := fmt.Sprintf("198.18.%d.%d", high, low)
	if number <= 2 {
		address = of(number, address4)[0]
	}

	n := &corev1.Node{Spec: corev1.NodeSpec{PodCIDR: fmt.Sprintf("10.%d.%d.0/24", 64+high, low)}}
	n.Name = name(number)
	n.Annotations = map[string]string{
		prefix + "kube-subnet-manager": "true", prefix + "backend-type": "vxlan", prefix + "public-ip": address,
		prefix + "backend-data": fmt.Sprintf(`{"VNI":1,"VtepMAC":"02:01:00:00:%02x:%02x"}`, high, low),
	}
	n.Status.Addresses = []corev1.NodeAddress{{Type: corev1.NodeInternalIP, Address: address}}
	for i := range 50 { // as many as a kubelet reports
		image := fmt.Sprint("registry.example/team/app", i)
		names := []string{image + ":v1", fmt.Sprintf("%s@sha256:%064x", image, i)}
		n.Status.Images = append(n.Status.Images, corev1.ContainerImage{Names: names})
	}

	_, err := s.core.Nodes().Create(s.Context(), n, metav1.CreateOptions{})
	require.NoError(s, err)
}

func (s *scene) newRoutedHost(number int) *host {
	h := s.newHost(number)
	h.do("ip route add default via " + of(254, address4)[0])
	return h
}

// startAsDeployed runs the manifest's init container, and then its agent.
func (h *host) startAsDeployed() {
	binDir := "-bin-dir=" + h.TempDir()
	h.do(filepath.Join(h.bin, "cnikit-agent") + " install " + binDir)

	manifest, err := os.ReadFile(filepath.Join(example, "deploy", "cnikit.yaml"))
	require.NoError(h, err)
	flags := []string{binDir}
	withoutPath := regexp.MustCompile(`(?m)^ +- (-[^/\s]+)$`)
	for _, match := range withoutPath.FindAllStringSubmatch(string(manifest), -1) {
		flags = append(flags, match[1])
	}
	require.Contains(h, flags, "-network-policy")

	h.start(flags...)
}

func (h *host) startFlanneld() {
	h.useToken(h.kubectl("create", "token", "flannel", "--namespace=kube-system"))
	h.write("net.json", []byte(`{"Network": "10.64.0.0/10", "Backend": {"Type": "vxlan"}}`))

	env := []string{"PATH=" + os.Getenv("PATH"), "NODE_NAME=" + name(h.number), "EVENT_QUEUE_DEPTH=10000"}
	h.launch("flannel", env, "-ip-masq", "-kube-subnet-mgr", "-kubeconfig-file", h.path("kubeconfig"),
		"-net-config-path", h.path("net.json"), "-subnet-file", h.path("subnet.env"))
}

func (h *host) awaitRoutes(want int) {
	h.await(func() (bool, any) {
		time.Sleep(time.Second) // frequent dumps would slow the agent
		have := strings.Count(h.do("ip route"), "/24 via")
		return have == want, have
	})
}

// proc returns the words of a file in the agent's directory in /proc.
func (h *host) proc(file string) []string {
	content, err := os.ReadFile(fmt.Sprintf("/proc/%d/%s", h.agent.Process.Pid, file))
	require.NoError(h, err)
	return strings.Fields(string(content))
}

func (h *host) parseNumber(word string) float64 {
	n, err := strconv.ParseFloat(word, 64)
	require.NoError(h, err)
	return n
}

// cpu returns the CPU time in milliseconds. It includes child processes, because flanneld runs iptables.
func (h *host) cpu() float64 {
	var own unix.Timespec
	clock := int32(^h.agent.Process.Pid<<3 | 2) // as from clock_getcpuclockid(3)
	require.NoError(h, unix.ClockGettime(clock, &own))

	const cutime, cstime, msPerTick = 15, 16, 10
	stat := h.proc("stat")
	return float64(own.Nano())/1e6 + msPerTick*(h.parseNumber(stat[cutime])+h.parseNumber(stat[cstime]))
}

// peakMemory returns the largest resident set in MiB.
func (h *host) peakMemory() float64 {
	words := h.proc("status")
	return h.parseNumber(words[slices.Index(words, "VmHWM:")+1]) / 1024
}
