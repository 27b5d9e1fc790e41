#!/usr/bin/env bash
# Prints the notes of a release: the commands that use its files, and then its entry in CHANGELOG.md. A candidate
# such as v0.1.0-rc.1 has the entry of v0.1.0, whose heading may still say "not yet tagged". TestRelease of
# internal/test/e2e runs the commands.
#
#	scripts/notes.sh VERSION REPOSITORY_URL REGISTRY
set -euo pipefail
cd "$(dirname "$0")/.."
if [[ $# != 3 || $1 != v* ]]; then
	echo "usage: scripts/notes.sh VERSION REPOSITORY_URL REGISTRY, with a version such as v0.1.0" >&2
	exit 1
fi
tag=$1
version=${tag%%-*}
tree=$2/blob/$tag
files=$2/releases/download/$tag
chart=$files/cnikit-${tag#v}.tgz
registry=$3

entry=$(awk -v version="$version" '/^## / { inside = $2 == version } inside' CHANGELOG.md)
if [ -z "$entry" ] || [[ $tag = "$version" && ${entry%%$'\n'*} = *"not yet tagged"* ]]; then
	echo "notes: CHANGELOG.md lacks a finished entry for $version; give it the heading \"## $version (DATE)\"" >&2
	exit 1
fi

cat <<EOF
### Install

On a [cluster without a CNI]($tree/docs/run/install.md#requirements), with Kubernetes 1.30 or newer, use kubectl:

~~~sh
kubectl apply -f $files/cnikit.yaml
~~~

Or use Helm. This URL is the manual's \`\$CHART\`; the chart is also at \`oci://$registry/charts/cnikit\`.

~~~sh
helm install cnikit $chart -n kube-system
~~~

Then test the network. The kubectl plugin also comes for \`darwin\` and \`arm64\`.

~~~sh
kubectl -n kube-system rollout status daemonset cnikit
kubectl wait nodes --all --for=condition=Ready --timeout=2m
curl -fsSL $files/kubectl-cnikit-$tag-linux-amd64.tar.gz | tar -xz kubectl-cnikit
PATH=\$PWD:\$PATH kubectl cnikit test
~~~

### Upgrade and roll back

Read the changes below first. If you have edited the manifest, download the new one, repeat your edits, and review \`kubectl diff -f\` before you apply it.

~~~sh
kubectl -n kube-system apply view-last-applied daemonset/cnikit clusterrole/cnikit -o json >previous.json
kubectl apply -f $files/cnikit.yaml
~~~

Helm keeps your values, including the image that \`make deploy\` has set, so reset that to the chart's:

~~~sh
helm upgrade cnikit $chart -n kube-system --reset-then-reuse-values \\
  --set image.repository=$registry/cnikit,image.tag=,image.digest=
~~~

To [roll back]($tree/docs/run/upgrade.md#roll-back), run one of these. Give Helm the revision if you have changed values since.

~~~sh
kubectl apply -f previous.json
~~~

~~~sh
helm rollback cnikit -n kube-system
~~~

### Other files

Verify downloads with \`sha256sum -c --ignore-missing SHA256SUMS\`.

- \`uninstall.yaml\` [removes the network without Helm]($tree/docs/run/upgrade.md#uninstall-without-helm).
- \`from-flannel.yaml\` has the Helm values for a [migration from flannel]($tree/docs/run/migrate-from-flannel.md).
- \`cnikit-deploy-$tag.tar.gz\` unpacks into the manual's \`\$DEPLOY\`: the kustomize base, alerts and host settings.
- \`cnikit-agent-*\` is the agent, for use outside its image.
- \`cnikit-image-$tag.tar\` is the image as an OCI archive, for nodes without a registry.
- \`cnikit-plugins-*\` unpacks into \`/opt/cni/bin\`, for use without the agent's image.
- \`cnisanity-*\` [tests any CNI plugin]($tree/docs/sdk/test-a-plugin.md).
- \`cnikit-$tag.cdx.json\` is the SBOM. The image and the programs' archives contain \`THIRD_PARTY_LICENSES\`.

### Changes
EOF
sed -E -e 1d -e "s|\]\(([^):#][^):]*)\)|]($tree/\1)|g" <<<"$entry"
