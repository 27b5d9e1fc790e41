#!/usr/bin/env bash
# Provides kind, podman and kubectl on a machine without a container engine or an image registry. They run in namespaces
# without network access, and change no global kernel setting. It needs root, debootstrap, micromamba, cgroup v1
# and 6 GB in ~/.cache/cnikit/kind (CNIKIT_KIND_CACHE).
#
#	scripts/kind/sandbox.sh run COMMAND...   runs a command in the sandbox, or in a temporary one if none is up
#	scripts/kind/sandbox.sh up               starts a sandbox that stays
#	scripts/kind/sandbox.sh down             stops it, and deletes its clusters
#
# "kind create cluster" needs "--config -" there, as in the tutorial.
set -euo pipefail
self=$(realpath "$0")
here=$(dirname "$self")
dir=$(realpath -m "${CNIKIT_KIND_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/cnikit/kind}")
export CNIKIT_KIND_CACHE=$dir

die() {
	echo "sandbox: $*" >&2
	exit 1
}

# The PID alone proves nothing, because its file survives a reboot.
is_up() { [ -e "$dir/pid" ] && [ "/proc/$(<"$dir/pid")/root" -ef "$dir/root" ]; }

build() {
	local recipe
	recipe=$(cat "$here"/{build,boot}.sh | sha256sum)
	[ "$recipe" != "$(cat "$dir/built" 2>/dev/null)" ] || return 0

	echo "sandbox: building the node image in $dir, which takes a few minutes" >&2
	rm -f "$dir/built"
	unshare -mpf --mount-proc "$here/build.sh" "$dir" &>"$dir/log" || die "the build failed: $(tail "$dir/log")"
	echo "$recipe" >"$dir/built"
}

# The sandbox's cgroups are below the caller's, so that its limits still apply.
create_cgroups() {
	while IFS=: read -r _ name path; do
		name=${name#name=}
		parent=/sys/fs/cgroup/${name:-unified}$path
		mkdir "$parent/cnikit-kind-$$"
		[ "$name" != cpuset ] || cp "$parent"/cpuset.{cpus,mems} "$parent/cnikit-kind-$$"
		echo "$parent/cnikit-kind-$$"
	done </proc/self/cgroup >"$dir/cgroups"
}

join_cgroups() {
	while read -r cgroup; do
		echo $BASHPID >"$cgroup/cgroup.procs"
	done <"$dir/cgroups"
}

up() {
	[ "$(id -u)" = 0 ] || die "run this as root"
	[ -d /sys/fs/cgroup/systemd ] || die "this machine lacks cgroup v1; install Docker or podman instead"
	! is_up || die "it is already up"

	mkdir -p "$dir/bin"
	build
	ln -sf "$self" "$dir/bin/kind"
	ln -sf "$self" "$dir/bin/podman"
	ln -sf "$dir/root/usr/bin/kubectl" "$dir/bin/"

	create_cgroups
	(
		join_cgroups
		exec env -i CNIKIT_KIND_CACHE="$dir" PATH=/usr/sbin:/usr/bin setsid unshare -nmpuiCf "$self" init
	) </dev/null &>"$dir/log" &
	until pgrep -xP $! sleep >"$dir/pid"; do
		kill -0 $! || die "it did not start: $(<"$dir/log")"
		sleep .2
	done

	enter podman image exists localhost/node || tar -cC "$dir/root" --exclude='./var/tmp/*' . |
		enter podman import -q -c 'ENTRYPOINT ["/usr/bin/boot.sh"]' -c 'STOPSIGNAL 37' - localhost/node
}

# init is the sandbox's PID 1. Its root has none of the machine's devices, which privileged nodes would inherit.
init() {
	ip link set lo up
	# In this namespace only: podman's rules would drop asymmetric traffic between the nodes.
	sysctl -qe net.bridge.bridge-nf-call-ip{,6}tables=0

	mount --bind "$dir/root" "$dir/root"
	cd "$dir/root"
	mkdir -p "$dir/containers" var/lib/containers
	mount --bind "$dir/containers" var/lib/containers

	mount -t proc proc proc
	mount -t sysfs -o ro sys sys
	for path in run tmp dev sys/fs/cgroup; do
		mount -t tmpfs -o mode=755 none $path
	done
	findmnt -rnt cgroup,cgroup2 -o FSTYPE,FS-OPTIONS,TARGET | while read -r type options path; do
		mount --mkdir -t "$type" -o "$options" cgroup ".$path"
	done

	cp -a /dev/{null,zero,full,random,urandom,tty,fd,stdin,stdout,stderr} dev/
	cp -a /dev/null dev/kmsg
	mkdir dev/shm

	pivot_root . mnt
	hash -r
	umount -l /mnt
	mount --make-rshared /
	exec env --ignore-signal=CHLD sleep infinity # the kernel then reaps the orphans
}

down() {
	is_up || return 0
	enter podman rm --all --force --volumes --time=0 >/dev/null || echo "sandbox: some nodes were not deleted" >&2

	kill -KILL "$(<"$dir/pid")"
	while [ -e "/proc/$(<"$dir/pid")" ]; do sleep .2; done
	sleep 1 # for unshare, which is in the cgroups too

	xargs -I@ find @ -depth -type d -delete <"$dir/cgroups"
	rm -f "$dir"/{pid,cgroups,kubeconfig}
}

# run gives a program of this machine the sandbox's network and tools.
run() {
	if ! is_up; then
		trap down EXIT
		up
	fi
	PATH=$dir/bin:$PATH KUBECONFIG=$dir/kubeconfig KIND_EXPERIMENTAL_PROVIDER=podman nsenter -n -t "$(<"$dir/pid")" "$@"
}

# enter runs a program of the sandbox, which sees none of this machine's files.
enter() (
	is_up || die "it is not up"
	join_cgroups
	exec nsenter -a -t "$(<"$dir/pid")" env -i PATH=/usr/sbin:/usr/bin HOME=/tmp PODMAN_IGNORE_CGROUPSV1_WARNING=1 \
		KIND_CLUSTER_NAME="${KIND_CLUSTER_NAME:-kind}" "$@"
)

# kind adds our images to a new cluster, and carries files into and out of the sandbox.
kind() {
	case "${*:1:2}" in
	"create cluster")
		cat - "$here/patches.yaml" | enter kind "$@" --image localhost/node
		enter cat /tmp/.kube/config | install -m600 /dev/stdin "$KUBECONFIG"
		# This CoreDNS is older than two lines of kubeadm's Corefile.
		kubectl -n kube-system get configmap coredns -o yaml | grep -v ' disable ' | kubectl replace -f -
		;;
	"load image-archive")
		enter tee /tmp/image.tar <"$3" >/dev/null
		enter kind load image-archive /tmp/image.tar "${@:4}"
		;;
	*) enter kind "$@" ;;
	esac
}

case ${0##*/}:${1:-} in
kind:*) kind "$@" ;;
podman:*) enter podman "$@" ;;
*:init)
	[ $$ = 1 ] || die "init must have its own namespaces; use up"
	init
	;;
*:run | *:up | *:down) "$@" ;;
*) die "use run, up or down" ;;
esac
