// Command clustersuite is the conformance suite of ClusterNetworkPolicy, with all its features. It takes the flags of a
// test program, and writes the outcome of each case that it has run to the file of -report:
//
//	clustersuite -kubeconfig FILE -report FILE -test.v -test.run 'Suite/CNPAdminTier'
package main

import (
	"context"
	"encoding/json"
	"flag"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/clientcmd"
	"sigs.k8s.io/controller-runtime/pkg/client"
	api "sigs.k8s.io/network-policy-api/apis/v1beta1"
	"sigs.k8s.io/network-policy-api/conformance/tests"
	"sigs.k8s.io/network-policy-api/conformance/utils/config"
	"sigs.k8s.io/network-policy-api/conformance/utils/suite"
)

type options struct {
	kubeconfig, report string
	sctp               bool
}

func main() {
	var o options
	flag.StringVar(&o.kubeconfig, "kubeconfig", "", "`file` with the credentials of an administrator")
	flag.StringVar(&o.report, "report", "report.json", "`file` for the outcomes")
	flag.BoolVar(&o.sctp, "sctp", true, "start the servers for SCTP, which crash if the kernel lacks it")
	testing.Main(regexp.MatchString, []testing.InternalTest{{Name: "Suite", F: o.run}}, nil, nil)
}

func (o *options) run(t *testing.T) {
	cfg, err := clientcmd.BuildConfigFromFlags("", o.kubeconfig)
	require.NoError(t, err)
	c, err := client.New(cfg, client.Options{})
	require.NoError(t, err)
	require.NoError(t, api.Install(c.Scheme()))
	if !o.sctp {
		c = withoutSCTP{c}
	}
	clientset, err := kubernetes.NewForConfig(cfg)
	require.NoError(t, err)
	s := suite.New(suite.Options{
		Client: c, ClientSet: clientset, KubeConfig: *cfg, EnableAllSupportedFeatures: true,
		// The nodes share the processors of one machine. The suite does not limit these times for conformance.
		TimeoutConfig: config.TimeoutConfig{PokeTimeout: time.Minute, NamespacesMustBeReady: 10 * time.Minute},
	})
	s.Setup(t)
	outcomes := map[string]string{}
	for _, test := range tests.ConformanceTests {
		outcomes[test.ShortName] = "not run"
		t.Run(test.ShortName, func(t *testing.T) {
			t.Cleanup(func() {
				switch {
				case t.Failed():
					outcomes[test.ShortName] = "failed"
				case !t.Skipped():
					outcomes[test.ShortName] = "passed"
				}
			})
			test.Run(t, s)
		})
	}
	report, err := json.Marshal(outcomes)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(o.report, report, 0o600))
}

// withoutSCTP is a client that omits the servers for SCTP from the pods of the suite.
type withoutSCTP struct{ client.Client }

// Create implements [client.Client].
func (c withoutSCTP) Create(ctx context.Context, object client.Object, opts ...client.CreateOption) error {
	if u, ok := object.(*unstructured.Unstructured); ok && u.GetKind() == "StatefulSet" {
		path := []string{"spec", "template", "spec", "containers"}
		containers, _, err := unstructured.NestedSlice(u.Object, path...)
		if err != nil {
			return err
		}
		containers = slices.DeleteFunc(containers, func(container any) bool {
			text, _ := json.Marshal(container) // it was decoded from JSON
			return strings.Contains(string(text), "SERVE_SCTP_PORT_")
		})
		if err := unstructured.SetNestedSlice(u.Object, containers, path...); err != nil {
			return err
		}
	}
	return c.Client.Create(ctx, object, opts...)
}
