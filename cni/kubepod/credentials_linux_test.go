package kubepod

import (
	"net/http"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"

	"github.com/cnikit/cnikit/cni"
)

func TestClientGoCanUseTheKubeconfig(t *testing.T) {
	n := newNode(t)
	require.NoError(t, n.ensureAfter(0))
	file, err := Kubeconfig()
	require.NoError(t, err)
	info, err := os.Stat(file)
	require.NoError(t, err)
	assert.Equal(t, os.FileMode(0o600), info.Mode())

	config, err := clientcmd.BuildConfigFromFlags("", file)
	require.NoError(t, err)
	client, err := rest.HTTPClientFor(config)
	require.NoError(t, err)
	response, err := client.Get(config.Host + podPath("shop", "web"))
	require.NoError(t, err)
	defer response.Body.Close()
	assert.Equal(t, http.StatusOK, response.StatusCode)

	require.NoError(t, n.installer.Remove(n.executable))
	assert.NoFileExists(t, file)
}

func TestRenewalFollowsTheGrantedLifetime(t *testing.T) {
	for _, c := range []struct{ limit, skew, interval time.Duration }{
		{48 * time.Hour, 0, 10 * time.Minute},
		{12 * time.Minute, 0, 3 * time.Minute},
		{12 * time.Minute, time.Hour, 3 * time.Minute},
		{12 * time.Minute, -time.Hour, 3 * time.Minute},
	} {
		n := newNode(t)
		n.locked(func() { n.limit, n.skew = c.limit, c.skew })
		require.NoError(t, n.ensureAfter(0))
		first, requests := n.stored().token, n.countRequests()

		require.NoError(t, n.ensureAfter(c.interval*3/4))
		assert.Equal(t, requests, n.countRequests(), c)

		require.NoError(t, n.ensureAfter(c.interval/4))
		assert.NotEqual(t, first, n.stored().token, c)
	}
}

func TestOnlyWorkingCredentialsAreStored(t *testing.T) {
	const absent = "cnikit-permission-check"
	for _, c := range []struct {
		path   string
		status int
		want   string
	}{
		{tokenPath, http.StatusUnauthorized, "delete this pod"},
		{tokenPath, http.StatusForbidden, "RoleBinding"},
		{tokenPath, http.StatusNotFound, "add that ServiceAccount"},
		{tokenPath, http.StatusCreated, "no token"},
		{podPath(absent, absent), http.StatusForbidden, "ClusterRole"},
		{podPath(absent, absent), http.StatusUnauthorized, "401"},
		{namespacePath(absent), http.StatusForbidden, "ClusterRole"},
	} {
		t.Run(c.want, func(t *testing.T) {
			n := newNode(t)
			n.locked(func() { n.statuses[c.path] = c.status })
			require.ErrorContains(t, n.ensureAfter(0), c.want)
			require.NoFileExists(t, kubeconfigOf(n.executable))

			n.locked(func() { clear(n.statuses) })
			require.NoError(t, n.ensureAfter(minPause))
			working := n.stored()

			n.locked(func() { n.statuses[c.path] = c.status })
			err := n.ensureAfter(time.Hour)
			require.ErrorContains(t, err, "system/mesh-reader")
			assert.NotContains(t, err.Error(), "secret-")
			assert.Equal(t, working, n.stored())
			assert.NoError(t, readWeb(t))
		})
	}
}

func TestFailuresBackOff(t *testing.T) {
	n := newNode(t)
	n.locked(func() { n.statuses[tokenPath] = http.StatusTooManyRequests })
	for range 600 {
		require.Error(t, n.ensureAfter(time.Second))
	}
	assert.InDelta(t, 14, n.countRequests(), 2)
}

func TestThePluginRecovers(t *testing.T) {
	for name, damage := range map[string]func(*node){
		"expired": func(n *node) { n.clock = n.clock.Add(25 * time.Hour) },
		"revoked": func(n *node) { clear(n.tokens) },
		"removed": func(n *node) { _ = os.Remove(kubeconfigOf(n.executable)) },
		"torn":    func(n *node) { _ = os.Truncate(kubeconfigOf(n.executable), 100) },
	} {
		t.Run(name, func(t *testing.T) {
			n := newNode(t)
			require.NoError(t, n.ensureAfter(0))

			n.locked(func() { damage(n) })
			requireCode(t, cni.CodeTryAgain, readWeb(t))

			require.NoError(t, n.ensureAfter(minPause))
			require.NoError(t, readWeb(t))
		})
	}
}

func TestANewCAIsStoredOnceItWorks(t *testing.T) {
	n := newNode(t)
	require.NoError(t, n.ensureAfter(0))

	n.mount("ca.crt", "")
	require.ErrorContains(t, n.ensureAfter(minPause), "certificate")
	assert.Equal(t, n.ca(), string(n.stored().ca))

	bundle := n.ca() + n.ca()
	n.mount("ca.crt", bundle)
	require.NoError(t, n.ensureAfter(maxPause))
	assert.Equal(t, bundle, string(n.stored().ca))
}

func TestMistakesInTheManifest(t *testing.T) {
	n := newNode(t)
	for _, lifetime := range []string{"9m", "1d", ""} {
		assert.ErrorContains(t, n.installer.setLifetime(lifetime), "10m")
	}

	n.installer.mount = t.TempDir()
	assert.ErrorContains(t, n.ensureAfter(0), "automountServiceAccountToken")

	t.Setenv("KUBERNETES_SERVICE_HOST", "")
	assert.ErrorContains(t, n.ensureAfter(maxPause), "KUBERNETES_SERVICE_HOST")
}
