package chart

import (
	"fmt"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/util/yaml"
)

func TestManifestsAreGenerated(t *testing.T) {
	t.Parallel()
	s := newTools(t)
	fresh := t.TempDir()
	require.NoError(t, os.CopyFS(fresh, os.DirFS(s.deploy)))
	s.output(exec.CommandContext(t.Context(), filepath.Join(s.root, "scripts/manifests.sh"), fresh))
	require.NoError(t, fs.WalkDir(os.DirFS(fresh), ".", func(name string, e fs.DirEntry, err error) error {
		if err != nil || e.IsDir() {
			return err
		}
		want, err := os.ReadFile(filepath.Join(fresh, name))
		require.Equal(t, string(want), s.read(name), "%s is outdated; run make manifests", name)
		return err
	}))
	s.output(s.helm("lint", "--strict", s.chart, everyComponent))
}

func TestComponentsEqualTheirValues(t *testing.T) {
	t.Parallel()
	s := newTools(t)
	s.run("the base", func(s tools) { require.Equal(s, s.template(), s.decode(s.kustomize(""))) })
	s.run(noPublishing, func(s tools) {
		want := s.template("--set=policyPublish=false")
		require.Equal(s, want, s.decode(s.kustomize("", noPublishing)))
		require.Equal(s, want, s.template("--kube-version=v1.29.9"))
	})
	for _, component := range s.components() {
		s.run(component, func(s tools) {
			value := regexp.MustCompile(`-.`).ReplaceAllStringFunc(component, func(dashed string) string {
				return strings.ToUpper(dashed[1:])
			})
			require.Equal(s, s.template("--set="+value+"=true"), s.decode(s.kustomize("", component)))
		})
	}
	s.run("all, in another namespace", func(s tools) {
		rendered := s.output(exec.CommandContext(s.Context(), s.helmPath, "template", "cnikit", s.chart,
			everyComponent, "--namespace=network"))
		require.NotContains(s, rendered, "kube-system")
		moved := s.decode(s.kustomize("namespace: network", s.components()...))
		for key, o := range moved { // kustomize gives these kinds a namespace, which the API server ignores
			if strings.HasPrefix(key, "ValidatingAdmissionPolicy") || strings.HasPrefix(key, "FlowSchema") {
				unstructured.RemoveNestedField(o, "metadata", "namespace")
			}
		}
		require.Equal(s, s.decode(rendered), moved)
		for key, o := range s.decode(rendered) { // the removal with kubectl selects by the label
			labels := (&unstructured.Unstructured{Object: o}).GetLabels()
			require.Equal(s, "cnikit", labels["app.kubernetes.io/name"], key)
		}
	})
}

// daemonSet returns a DaemonSet of a manifest, which must not have unknown fields.
func (s tools) daemonSet(all objects, name string) (ds appsv1.DaemonSet) {
	require.Contains(s, all, "DaemonSet/"+name)
	require.NoError(s, runtime.DefaultUnstructuredConverter.FromUnstructuredWithValidation(all["DaemonSet/"+name], &ds,
		true))
	return ds
}

// pod renders the agents' pod with values in the syntax of --set.
func (s tools) pod(values string) corev1.PodSpec {
	return s.daemonSet(s.template("--set="+values), "cnikit").Spec.Template.Spec
}

func hostPaths(ds appsv1.DaemonSet) map[string]string {
	paths := map[string]string{}
	for _, v := range ds.Spec.Template.Spec.Volumes {
		if v.HostPath != nil {
			paths[v.Name] = v.HostPath.Path
		}
	}
	return paths
}

func hasSysAdmin(pod corev1.PodSpec) bool {
	return slices.ContainsFunc(slices.Concat(pod.InitContainers, pod.Containers), func(c corev1.Container) bool {
		return slices.Contains(c.SecurityContext.Capabilities.Add, "SYS_ADMIN")
	})
}

func TestOnlySomeValuesAddSysAdmin(t *testing.T) {
	t.Parallel()
	s := newTools(t)
	for values, want := range map[string]bool{
		"image.tag=v2": false, "mtu=0,port=4799,vni=7": false,
		wireguard + ",bandwidth=true,flowtable=true,monitoring=true": false,
		"extraArgs={-port=4799,-accept-forward}":                     false,

		"extensions=true": true, "gc=true": true, "namespaces=true": true, "extraArgs={--check-interval=1h}": true,

		// These change the MTU of running pods.
		"alsoReceive=wireguard": true, "flannel=beside": true, wireguard + ",interruptTraffic=true": true,
		"extraArgs={-port=4799,-mtu=1400}": true, "extraArgs={-minimum-mtu}": true, "mtu=1400": true,
	} {
		require.Equal(t, want, hasSysAdmin(s.pod(values)), values)
	}
	require.False(t, hasSysAdmin(s.daemonSet(s.template("--set=uninstall=true"), "cnikit-uninstall").Spec.Template.Spec))
}

func TestPublishingIsTheDefaultOnlyWhereItIsConfined(t *testing.T) {
	t.Parallel()
	s := newTools(t)
	for flags, want := range map[string]struct{ publishes, confined bool }{
		"":                              {true, true},
		"--kube-version=v1.30.2-eks-1":  {true, true},
		"--kube-version=v1.29.9":        {},
		"--set=admissionPolicies=false": {},
		"--set=networkPolicy=false":     {},
		"--set=policyPublish=false":     {},
		"--set=policyPublish=true,admissionPolicies=false": {publishes: true},
	} {
		all := s.template(strings.Fields(flags)...)
		args := s.daemonSet(all, "cnikit").Spec.Template.Spec.Containers[0].Args
		require.Equal(t, want.publishes, slices.Contains(args, "-network-policy-publish"), flags)
		require.Equal(t, !want.publishes, slices.Contains(args, "-network-policy-publish=false"), flags)
		require.Equal(t, want.publishes, all["ClusterRoleBinding/cnikit-policy-publish"] != nil, flags)
		require.Equal(t, want.confined, all["ValidatingAdmissionPolicyBinding/cnikit-policy-publish"] != nil, flags)
	}
}

func TestTheCleanupIsConfinedWhereTheClusterCanDoThat(t *testing.T) {
	t.Parallel()
	s := newTools(t)
	for flags, confined := range map[string]bool{
		"": true, "--kube-version=v1.29.9": false, "--set=admissionPolicies=false": false,
	} {
		all := s.template(append(strings.Fields(flags), "--set=uninstall=true")...)
		require.NotNil(t, all["Job/cnikit-cleanup"], flags)
		require.Equal(t, confined, all["ValidatingAdmissionPolicyBinding/cnikit-cleanup"] != nil, flags)
	}
}

func TestValues(t *testing.T) {
	t.Parallel()
	s := newTools(t)
	digest := "sha256:" + strings.Repeat("0", 64)
	conflist := "{\n  \"name\": {{json .Name}}\n}\n"
	file := filepath.Join(t.TempDir(), "conflist")
	require.NoError(t, os.WriteFile(file, []byte(conflist), 0o600))
	flags := []string{
		"--set=image.repository=registry.example:5000/cnikit,image.tag=v2,image.digest=" + digest,
		"--set=plugin=ptp,extraArgs={-vni=7,-mtu=1400},apiServer.host=2001:db8::1,httpPort=9700,maxUnavailable=10",
		"--set=distribution=microk8s,directories.plugins=/plugins,gcContainerd=true,networkPolicy=false",
		"--set=extraEnv[0].name=A,extraEnv[0].value=b,podLabels.a=b,podAnnotations.a=b,imagePullSecrets[0].name=pull",
		"--set=advertise=true,admissionPolicies=false", "--set-file=conflistTemplate=" + file,
	}
	const snap = "/var/snap/microk8s/"
	directories := map[string]string{"plugins": "/plugins", "conflists": snap + "current/args/cni-network"}

	s.run("agent", func(s tools) {
		all := s.template(flags...)
		ds := s.daemonSet(all, "cnikit")
		pod := ds.Spec.Template
		install, agent := pod.Spec.InitContainers[0], pod.Spec.Containers[0]
		require.Equal(s, "registry.example:5000/cnikit:v2@"+digest, agent.Image)
		require.Equal(s, agent.Image, install.Image)
		require.Empty(s, install.Args)
		require.Subset(s, agent.Args, []string{"-plugin=ptp", "-vni=7", "-mtu=1400", "-http=127.0.0.1:9700"})
		require.NotContains(s, agent.Args, "-network-policy")
		require.Len(s, all["ClusterRole/cnikit"]["rules"], 1)
		require.NotContains(s, all, "ValidatingAdmissionPolicy/cnikit-advertise")
		for _, probe := range []*corev1.Probe{agent.StartupProbe, agent.ReadinessProbe, agent.LivenessProbe} {
			require.Equal(s, 9700, probe.HTTPGet.Port.IntValue())
		}
		require.Equal(s, "/readyz", agent.StartupProbe.HTTPGet.Path)
		require.Equal(s, "/readyz/strict", agent.ReadinessProbe.HTTPGet.Path)
		require.Subset(s, agent.Env, []corev1.EnvVar{
			{Name: "KUBERNETES_SERVICE_HOST", Value: "2001:db8::1"},
			{Name: "KUBERNETES_SERVICE_PORT", Value: "6443"},
			{Name: "A", Value: "b"},
		})
		require.Subset(s, hostPaths(ds), directories)
		require.Subset(s, hostPaths(ds), map[string]string{"runtime": snap + "common/run", "namespaces": "/run/netns"})
		require.Equal(s, 10, ds.Spec.UpdateStrategy.RollingUpdate.MaxUnavailable.IntValue())
		require.Equal(s, "pull", pod.Spec.ImagePullSecrets[0].Name)
		require.Equal(s, "b", pod.Labels["a"])
		require.ElementsMatch(s, []string{"a", "checksum/conflist-template"}, slices.Collect(maps.Keys(pod.Annotations)))
		require.Equal(s, map[string]any{"conflist.template": conflist}, all["ConfigMap/cnikit"]["data"])
	})
	s.run("denials", func(s tools) {
		all := s.template("--set=policyLog=true,policyAudit=true,policyAuditNamespaces={shop,new}")
		require.Subset(s, s.daemonSet(all, "cnikit").Spec.Template.Spec.Containers[0].Args,
			[]string{"-network-policy-log", "-network-policy-audit", "-network-policy-audit-namespaces=shop,new"})
		require.NotContains(s, s.read("cnikit.yaml"), "-network-policy-audit")
	})
	s.run("routers", func(s tools) {
		require.Contains(s, s.pod("policyRouters={vpn,vms}").Containers[0].Args, "-network-policy-routers=vpn,vms")
		require.NotContains(s, s.read("cnikit.yaml"), "-network-policy-routers")
	})
	s.run("direct routes", func(s tools) {
		for values, want := range map[string][]string{
			"directRoutes=never":                        {},
			"directRoutes=null":                         {}, // as with the reused values of an earlier chart
			"directRoutes=same-link":                    {"-direct=same-link"},
			"directRoutes=always,alsoReceive=wireguard": {"-direct=always"},
			"extraArgs={-direct=same-link}":             {"-direct=same-link"},
		} {
			args := s.pod(values).Containers[0].Args
			args = slices.DeleteFunc(args, func(arg string) bool { return !strings.HasPrefix(arg, "-direct") })
			require.Equal(s, want, args, values)
		}
		require.NotContains(s, s.read("cnikit.yaml"), "-direct")
	})
	s.run("bandwidth", func(s tools) {
		pod := s.daemonSet(s.template("--set=bandwidth=true"), "cnikit").Spec.Template.Spec
		require.Equal(s, []string{"-bandwidth"}, pod.InitContainers[0].Args)
		require.Contains(s, pod.Containers[0].Args, "-bandwidth")
		require.NotContains(s, s.read("cnikit.yaml"), "-bandwidth")
	})
	s.run("translateSources", func(s tools) {
		require.Contains(s, s.pod("translateSources=true").Containers[0].Args, "-translate-sources")
		require.NotContains(s, s.read("cnikit.yaml"), "-translate-sources")
	})
	s.run("flowtable", func(s tools) {
		require.Contains(s, s.pod("flowtable=true").Containers[0].Args, "-flowtable")
		require.NotContains(s, s.read("cnikit.yaml"), "-flowtable")
	})
	s.run("plugin", func(s tools) {
		for values, want := range map[string][]string{
			"keepPlugin=true":             {"-plugin=auto", "-keep-plugin"},
			"keepPlugin=false":            {"-plugin=bridge", "-keep-plugin=false"},
			"plugin=bridge":               {"-plugin=bridge", "-keep-plugin"},
			"plugin=ptp":                  {"-plugin=ptp", "-keep-plugin"},
			"plugin=ptp,keepPlugin=false": {"-plugin=ptp", "-keep-plugin=false"},
		} {
			args := s.pod(values).Containers[0].Args
			args = slices.DeleteFunc(args, func(arg string) bool { return !strings.Contains(arg, "-plugin") })
			require.Equal(s, want, args, values)
		}
	})
	s.run("interruptTraffic", func(s tools) {
		require.Contains(s, s.pod("interruptTraffic=true").Containers[0].Args, "-interrupt-traffic")
		require.NotContains(s, s.read("cnikit.yaml"), "-interrupt-traffic")
	})
	s.run("merged over defaults", func(s tools) {
		want := s.daemonSet(s.template("--set=extensions=true,maxUnavailable=3"), "cnikit")
		pod := want.Spec.Template.Spec
		*pod.Containers[0].SecurityContext.ReadOnlyRootFilesystem = false
		pod.Containers[0].SecurityContext.SELinuxOptions.Level = "s0"
		pod.InitContainers[0].Resources.Limits = pod.InitContainers[0].Resources.Requests
		all := s.template("--set=extensions=true,updateStrategy.rollingUpdate.maxUnavailable=3",
			"--set=securityContext.readOnlyRootFilesystem=false,securityContext.seLinuxOptions.level=s0",
			"--set=initResources.limits.cpu=20m,initResources.limits.memory=32Mi")
		require.Equal(s, want, s.daemonSet(all, "cnikit"))
	})
	s.run("cluster policies", func(s tools) {
		for _, on := range []bool{true, false} {
			all := s.template(fmt.Sprint("--set=clusterNetworkPolicy=", on))
			args := s.daemonSet(all, "cnikit").Spec.Template.Spec.Containers[0].Args
			require.Equal(s, on, slices.Contains(args, "-network-policy-cluster"))
			for _, resource := range []string{"clusternetworkpolicies", "customresourcedefinitions"} {
				require.Equal(s, on, strings.Contains(fmt.Sprint(all["ClusterRole/cnikit"]), resource))
			}
		}
	})
	s.run("WireGuard", func(s tools) {
		for values, flags := range map[string][]string{
			wireguard: {"-backend=wireguard"},
			"backend=wireguard,podRanges={10.244.0.0/16,fd00::/56}": {"-wireguard-pod-ranges=10.244.0.0/16,fd00::/56"},

			"alsoReceive=wireguard":          {"-also-receive=wireguard"},
			wireguard + ",alsoReceive=vxlan": {"-backend=wireguard", "-also-receive=vxlan"},
		} {
			all := s.template("--set=directories.keys=/keys," + values)
			ds := s.daemonSet(all, "cnikit")
			require.Subset(s, ds.Spec.Template.Spec.Containers[0].Args, append(flags, "-advertise"))
			require.Equal(s, "/keys", hostPaths(ds)["keys"])
			require.Contains(s, all, "ClusterRole/cnikit-advertise")
			require.Contains(s, all, "ValidatingAdmissionPolicy/cnikit-advertise")
		}
	})
	s.run("uninstall", func(s tools) {
		all := s.template(append(flags, everyComponent, "--set=networkPolicy=true,admissionPolicies=true,uninstall=true")...)
		ds := s.daemonSet(all, "cnikit-uninstall")
		require.Equal(s, []string{"-vni=7"}, ds.Spec.Template.Spec.InitContainers[0].Args)
		require.Subset(s, hostPaths(ds), directories)
		require.ElementsMatch(s, slices.Collect(maps.Keys(s.decode(s.read("uninstall.yaml")))),
			slices.Collect(maps.Keys(all)))
	})
	s.run("Prometheus", func(s tools) {
		all := s.template("--set=monitoring=true,podMonitor.enabled=true,podMonitor.interval=15s",
			"--set=prometheusRule.enabled=true,prometheusRule.labels.release=stack")
		var rules map[string]any
		require.NoError(s, yaml.Unmarshal([]byte(s.read("monitoring/rules.yaml")), &rules))
		require.Equal(s, rules, all["PrometheusRule/cnikit"]["spec"])
		rule := unstructured.Unstructured{Object: all["PrometheusRule/cnikit"]}
		require.Equal(s, "stack", rule.GetLabels()["release"])
		pod := s.daemonSet(all, "cnikit").Spec.Template
		require.Equal(s, map[string]any{
			"selector":            map[string]any{"matchLabels": map[string]any{"app.kubernetes.io/name": "cnikit"}},
			"podMetricsEndpoints": []any{map[string]any{"port": pod.Spec.Containers[0].Ports[0].Name, "interval": "15s"}},
		}, all["PodMonitor/cnikit"]["spec"])
	})
	s.run("the schema lists the distributions", func(s tools) {
		var presets map[string]any
		require.NoError(s, yaml.Unmarshal([]byte(s.read("chart/files/distributions.yaml")), &presets))
		var schema struct {
			Properties struct{ Distribution struct{ Enum []string } }
		}
		require.NoError(s, yaml.Unmarshal([]byte(s.read("chart/values.schema.json")), &schema))
		require.ElementsMatch(s, slices.Collect(maps.Keys(presets)), schema.Properties.Distribution.Enum)
	})
}

func TestTunnelValues(t *testing.T) {
	t.Parallel()
	s := newTools(t)
	tunnelFlag := regexp.MustCompile(`^-(mtu|port|vni|wireguard-port)=`)

	// As with a values file, Helm reads this number as a float.
	const largestVNI = "--set-json=vni=16777215"
	preset := "--values=" + filepath.Join(s.deploy, "from-flannel.yaml")

	for flag, want := range map[string][]string{
		"--set=mtu=0,port=0,vni=0":              {},
		"--set=mtu=null,port=null,vni=null":     {}, // as with the reused values of an earlier chart
		"--set=mtu=1400,port=4799,vni=7":        {"-mtu=1400", "-port=4799", "-vni=7"},
		"--set=mtu=1400,extraArgs={-port=4799}": {"-mtu=1400", "-port=4799"},
		"--set=mtu=1400,port=8472," + wireguard: {"-mtu=1400", "-port=8472"},

		largestVNI: {"-vni=16777215"},
		preset:     {"-port=8472"},
	} {
		args := s.daemonSet(s.template(flag), "cnikit").Spec.Template.Spec.Containers[0].Args
		args = slices.DeleteFunc(args, func(arg string) bool { return !tunnelFlag.MatchString(arg) })
		require.Equal(t, want, args, flag)
	}

	// The uninstaller needs the VNI to find the device, and would refuse the other two flags.
	ds := s.daemonSet(s.template(largestVNI, "--set=mtu=1400,port=4799,uninstall=true"), "cnikit-uninstall")
	require.Equal(t, []string{"-vni=16777215"}, ds.Spec.Template.Spec.InitContainers[0].Args)
}

// The chart's users may have no clone. TestNoLinkIsBroken of archtest checks that the pages and headings exist.
func TestPagesAreNamedByURL(t *testing.T) {
	t.Parallel()
	s := newTools(t)
	const repository = "https://github.com/cnikit/cnikit/blob/main/"

	page := regexp.MustCompile(`\S+\.md\b`)
	require.NoError(t, fs.WalkDir(os.DirFS(s.deploy), "chart", func(name string, e fs.DirEntry, err error) error {
		if err != nil || e.IsDir() {
			return err
		}
		for _, link := range page.FindAllString(s.read(name), -1) {
			require.Contains(t, link, repository, name)
		}
		return nil
	}))

	alerts := strings.Split(s.read("monitoring/rules.yaml"), "- alert: ")[1:]
	require.NotEmpty(t, alerts)
	for _, alert := range alerts {
		require.Contains(t, alert, "runbook_url: "+repository+"docs/")
	}
}

func TestBadValues(t *testing.T) {
	t.Parallel()
	s := newTools(t)
	for values, wants := range map[string][]string{
		"advertize=true,distribution=k4s,plugin=macvlan,directories.plugins=bin,httpPort=0,gc=yes," +
			"extraArgs={mtu=1},image.repository=cnikit:v2,apiServer.host=192.0.2.1:6443,maxUnavailable=0": {
			"'advertize'", "/distribution", "'k3s'", "/plugin", "/directories/plugins", "/httpPort", "/gc",
			"/extraArgs/0", "/image/repository", "/apiServer/host", "/maxUnavailable",
		},
		"updateStrategy.type=Recreate,updateStrategy.rollingUpdate.maxSurge=1,securityContext=a,initResources=b": {
			"/updateStrategy/type", "/maxSurge", "/securityContext", "/initResources",
		},
		"directRoutes=same-link,extraArgs={-direct=never}": {
			`"-direct=never" would override`,
		},
		"directRoutes=always,backend=wireguard":  {"would bypass the encryption"},
		"directRoutes=true,policyRouters={*}":    {"/directRoutes", "'same-link'", "/policyRouters/0"},
		"podMonitor.enabled=true":                {"also set monitoring=true"},
		"policyPublish=true,networkPolicy=false": {"also set networkPolicy=true"},
		"policyAudit=true,networkPolicy=false":   {"policyAudit: needs agents"},
		"policyAuditNamespaces={*}":              {"/policyAuditNamespaces/0"},
		"mtu=1279,port=65536,vni=16777216":       {"/mtu", "/port", "/vni"},
		"mtu=auto,port=-1,vni=1.5":               {"/mtu", "/port", "/vni"},
		"mtu=1400,extraArgs={-mtu=1300}":         {`"-mtu=1300"`, "mtu=1400", "set mtu=0"},
		"port=4799,extraArgs={--port=8472}":      {`"--port=8472"`, "port=4799"},
		"vni=7,extraArgs={-vni=8}":               {`"-vni=8"`, "vni=7"},
		"backend=ipsec":                          {"/backend"},
		"podRanges={10.444.0.0/16,10.0.0.0/33}":  {"/podRanges/0", "/podRanges/1"},
		"podRanges={10.244.0.0}":                 {"podRanges"},
		"backend=wireguard,podRanges={}":         {"podRanges: has an empty", "$POD_RANGES", "--cluster-cidr"},
		"backend=wireguard":                      {"podRanges: is empty", "unencrypted", "--cluster-cidr"},
		"backend=wireguard,alsoReceive=vxlan":    {"podRanges: is empty"},
		"alsoReceive=vxlan":                      {"is already the backend"},
		"extraArgs={-backend=wireguard}":         {"set the value backend"},
		"bandwidth=10M":                          {"/bandwidth"},
		"extraArgs={-bandwidth}":                 {"set the value bandwidth"},
		"extraArgs={--plugin=ptp}":               {`"--plugin=ptp"`, "set the value plugin"},
	} {
		out, err := s.helm("template", "cnikit", s.chart, "--set="+values).CombinedOutput()
		require.Error(t, err, values)
		for _, want := range wants {
			require.Contains(t, string(out), want)
		}
	}
}
