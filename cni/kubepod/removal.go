package kubepod

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/cnikit/cnikit/internal/wait"
)

const (
	removalTimeout = 15 * time.Second // half of a pod's default grace period
	maxChecks      = 7

	// This many consecutive checks must see a removal, because a DaemonSet may be replaced, and an API server that is
	// starting briefly rejects valid tokens.
	confirmations = 3

	// This many checks must speak for staying, because SIGTERM can arrive before kubectl has deleted the rest:
	// "kubectl delete all" takes the Pods before their DaemonSet.
	maxStays = 2
)

// Removed returns why the plugin must leave the node, or "" if it stays. The installer calls it at SIGTERM, which
// precedes a rollout or a shutdown as well as a deletion.
func (c *credentials) Removed(ctx context.Context, executable string) (reason string) {
	ctx, cancel := context.WithTimeout(ctx, removalTimeout)
	defer cancel()

	var err error
	removals, stays := 0, 0
	for range maxChecks {
		reason, err = c.checkRemoval(ctx, kubeconfigOf(executable))
		switch {
		case reason != "":
			removals++
		case isOutage(err): // it may be brief, and after a deletion, no other installer will ask
			removals = 0
		default: // nothing is deleted, or the answer leaves a doubt
			removals = 0
			stays++
		}

		if removals == confirmations {
			return reason
		}
		if stays == maxStays && err == nil {
			return ""
		}
		if stays == maxStays || !wait.Sleep(ctx, c.recheck) {
			break
		}
	}

	c.log.Warn("cannot tell whether the DaemonSet was deleted, so the plugin stays", "error", cmp.Or(err, errUnconfirmed))
	return ""
}

var errUnconfirmed = errors.New("no time is left to confirm the API server's answer")

// checkRemoval asks with the plugin's token, because the installer's own dies with its Pod. An error means doubt.
func (c *credentials) checkRemoval(ctx context.Context, file string) (reason string, _ error) {
	reason, err := c.checkDeletion(ctx, file)
	if !errors.Is(err, errRejected) {
		return reason, err
	}

	renewal := c.renew(ctx, file)
	if renewal == nil {
		return c.checkDeletion(ctx, file)
	}

	refused := isRejection(renewal) || hasStatus(renewal, http.StatusNotFound)
	if !refused || c.mayHaveExpired(file, err) {
		return "", renewal
	}
	return "its API access was revoked, and cannot be renewed", nil
}

// errRejected means that the plugin's token cannot even read a Namespace, as ADD must.
var errRejected = errors.New("the plugin's token is rejected")

// checkDeletion returns a reason if the installer's DaemonSet or namespace is gone or terminating.
func (c *credentials) checkDeletion(ctx context.Context, file string) (reason string, _ error) {
	site, err := c.openSite(file)
	if err != nil {
		return "", err
	}
	defer site.close()

	c.daemonSet = cmp.Or(site.owner(ctx), c.daemonSet)
	deleted, daemonSetErr := site.daemonSetIsDeleted(ctx, c.daemonSet)
	if deleted {
		return fmt.Sprintf("its DaemonSet %s/%s was deleted", site.namespace, c.daemonSet), nil
	}

	deleted, err = site.isDeleted(ctx, namespacePath(site.namespace))
	switch {
	case deleted:
		return fmt.Sprintf("its namespace %s was deleted", site.namespace), nil
	case daemonSetErr != nil && isRejection(err):
		return "", fmt.Errorf("%w: %w", errRejected, err)
	}
	return "", cmp.Or(err, daemonSetErr)
}

// mayHaveExpired reports whether the stored token's age explains a rejection. An expired token and a revoked one get
// the same 401.
func (c *credentials) mayHaveExpired(file string, rejection error) bool {
	var refusal *statusError
	if !errors.As(rejection, &refusal) || refusal.code != http.StatusUnauthorized {
		return false
	}

	expiry := c.expiry
	if expiry.IsZero() { // an earlier installer stored the token
		access, _ := readKubeconfig(file)
		expiry = time.Unix(claimsOf(access.token).Expiry, 0)
	}

	now := cmp.Or(refusal.date, c.now()) // the node's clock may be wrong
	return now.Add(time.Minute).After(expiry)
}

// findDaemonSet remembers the DaemonSet's name, because the installer's Pod may be gone before SIGTERM arrives.
func (c *credentials) findDaemonSet(ctx context.Context, file string) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	site, err := c.openSite(file)
	if err != nil {
		return err
	}
	defer site.close()

	c.daemonSet = site.owner(ctx)
	name := cmp.Or(c.daemonSet, c.plugin) // a guess counts only if such a DaemonSet exists
	_, err = site.metadata(ctx, daemonSetPath(site.namespace, name))
	if hasStatus(err, http.StatusForbidden) {
		return fmt.Errorf("%w; add that permission to the ClusterRole of %s", err, c.account)
	}
	if err == nil {
		c.daemonSet = name
	}
	return err
}

// A site is where the installer runs, as seen with the plugin's token.
type site struct {
	*client
	namespace string
	pod       string // "": the installer's token names none
}

func (c *credentials) openSite(file string) (site, error) {
	own, namespace, err := c.readOwnAccess()
	if err != nil {
		return site{}, err
	}
	stored, err := readKubeconfig(file)
	if err != nil {
		return site{}, err
	}

	pod := claimsOf(own.token).Kubernetes.Pod.Name
	return site{client: newClient(stored), namespace: namespace, pod: pod}, nil
}

// owner returns the name of the installer's DaemonSet, which Helm or kustomize may have changed, or "" if unknown.
func (s site) owner(ctx context.Context) string {
	if s.pod == "" {
		return ""
	}

	pod, _ := s.metadata(ctx, podPath(s.namespace, s.pod))
	for _, owner := range pod.OwnerReferences {
		if owner.APIVersion == "apps/v1" && owner.Kind == "DaemonSet" { // OpenKruise has a kind of the same name
			return owner.Name
		}
	}
	return ""
}

func (s site) daemonSetIsDeleted(ctx context.Context, name string) (bool, error) {
	if name == "" {
		return false, errors.New("the installer's DaemonSet is unknown")
	}
	return s.isDeleted(ctx, daemonSetPath(s.namespace, name))
}

func (s site) isDeleted(ctx context.Context, path string) (bool, error) {
	object, err := s.metadata(ctx, path)
	if hasStatus(err, http.StatusNotFound) {
		return true, nil
	}
	return object.DeletionTimestamp != "", err
}

type objectMeta struct {
	DeletionTimestamp string
	OwnerReferences   []struct{ APIVersion, Kind, Name string }
}

func (s site) metadata(ctx context.Context, path string) (objectMeta, error) {
	text, err := s.do(ctx, http.MethodGet, path, nil)
	if err != nil {
		return objectMeta{}, err
	}

	var object struct{ Metadata objectMeta }
	err = json.Unmarshal(text, &object)
	return object.Metadata, err
}

// claims are what a ServiceAccount token says about itself.
type claims struct {
	Expiry     int64                               `json:"exp"`
	Kubernetes struct{ Pod struct{ Name string } } `json:"kubernetes.io"`
}

// claimsOf returns the zero value unless the token is a JWT. We read only our own tokens, so it verifies nothing.
func claimsOf(token string) (c claims) {
	if parts := strings.Split(token, "."); len(parts) == 3 {
		payload, _ := base64.RawURLEncoding.DecodeString(parts[1])
		_ = json.Unmarshal(payload, &c)
	}
	return c
}
