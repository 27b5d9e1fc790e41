#!/usr/bin/env bash
# Builds DIR/root, a Debian 13 that is both the sandbox's system (podman, kind) and the image of its nodes. All programs
# come from Debian and conda-forge; nothing is compiled, and no image is pulled. sandbox.sh runs this in its own mount
# and PID namespaces.
#
#	build.sh DIR
set -euo pipefail
here=$(dirname "$(realpath "$0")")
cd "$1"

rm -rf root k8s containers
micromamba create -q -y -p "$PWD/k8s" --override-channels -c conda-forge kubernetes=1.34 coredns=1.8.4
unshare -m debootstrap --variant=minbase trixie root

# The packages must neither start a service nor change a sysctl.
printf '#!/bin/sh\nexit 101\n' | install /dev/stdin root/usr/sbin/policy-rc.d
mount -t proc -o ro proc root/proc
DEBIAN_FRONTEND=noninteractive chroot root apt-get -qq -o DPkg::Options::=--force-unsafe-io install \
	--no-install-recommends kind podman netavark aardvark-dns runc containerd etcd-server busybox-static iproute2 \
	iptables nftables procps systemd-sysv dbus udev linux-sysctl-defaults systemd-resolved firewalld
chroot root apt-get clean

# These units and udev rules would reach beyond a node's namespaces.
chroot root systemctl -q mask systemd-{sysctl,modules-load,binfmt,timesyncd,random-seed,pstore,remount-fs}.service \
	systemd-{logind,udev-trigger}.service systemd-journald-audit.socket proc-sys-fs-binfmt_misc.automount \
	modprobe@.service sys-kernel-{config,debug,tracing}.mount dev-hugepages.mount getty.target timers.target
find root/usr/lib/udev/rules.d -type f ! -name '*net*' -delete

put() { install -Dm644 /dev/stdin "root$1"; }
printf '[Journal]\nReadKMsg=no\nAudit=\n' | put /etc/systemd/journald.conf.d/node.conf
printf '[Service]\nExecStartPre=\n' | put /etc/systemd/system/containerd.service.d/no-modprobe.conf

# A new node has its own identity, and runs only containerd and the kubelet.
chroot root systemctl -q disable etcd firewalld systemd-resolved
rm -f root/etc/systemd/system/*.wants/{podman,netavark}* root/etc/{resolv.conf,cni/net.d/*} root/var/lib/dbus/machine-id
: >root/etc/machine-id
echo 'nameserver 127.0.0.1' | put /etc/resolv.conf

version=$(k8s/bin/kubeadm version -o short)
echo "$version" | put /kind/version
install k8s/bin/kube{adm,let,ctl} "$here/boot.sh" root/usr/bin/
mkdir -p root/{lib/modules,etc/kubernetes/manifests}
put /etc/systemd/system/kubelet.service <<'END'
[Unit]
After=containerd.service
ConditionPathExists=/var/lib/kubelet/config.yaml
[Service]
EnvironmentFile=-/var/lib/kubelet/kubeadm-flags.env
TimeoutStartSec=10min
ExecStartPre=find /images -type f -exec ctr -n k8s.io images import {} \; -delete
ExecStart=kubelet --config=/var/lib/kubelet/config.yaml --kubeconfig=/etc/kubernetes/kubelet.conf \
  --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf $KUBELET_KUBEADM_ARGS
Restart=always
RestartSec=3
[Install]
WantedBy=multi-user.target
END
chroot root systemctl -q enable kubelet

put /etc/containerd/config.toml <<'END'
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
restrict_oom_score_adj = true
cni.bin_dir = "/opt/cni/bin"
containerd.runtimes.runc = {runtime_type = "io.containerd.runc.v2", options = {SystemdCgroup = true}}
END
put /etc/containers/containers.conf <<'END'
[containers]
default_ulimits = ["nofile=16384:16384", "nproc=16384:16384"]
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "runc"
END

# image NODES NAME ENTRYPOINT FILE... writes an image with these files of the root and their libraries.
image() {
	local out=$PWD/root/images/$1 name=$2 entrypoint=$3
	shift 3
	rm -rf layer
	mkdir -p layer/root/tmp "$out"

	# The programs of Kubernetes need the dynamic loader, which ldd lists only for a program with libraries.
	chroot root sh -c 'tar -ch "$@" $(ldd "$@" /bin/true | grep -o "/lib[^ :]* ")' - "$@" | tar -xC layer/root
	[ ! -e layer/root/bin/busybox ] || chroot layer/root /bin/busybox --install /bin
	tar -C layer/root -cf layer/layer.tar .

	cat >layer/config.json <<-END
		{"os": "linux", "architecture": "$(dpkg --print-architecture)",
		"config": {"Entrypoint": [$entrypoint], "Env": ["PATH=/usr/local/bin:/bin:/sbin"]},
		"rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum layer/layer.tar | cut -c-64)"]}}
	END
	printf '[{"Config": "config.json", "RepoTags": ["%s"], "Layers": ["layer.tar"]}]' "$name" >layer/manifest.json
	tar -C layer -cf "$out/${name//[\/:]/-}.tar" manifest.json config.json layer.tar
}

install k8s/bin/{kube-{apiserver,controller-manager,scheduler,proxy},coredns} root/usr/local/bin/
for program in kube-{apiserver,controller-manager,scheduler}; do
	image control-plane "localhost/$program:$version" '' "/usr/local/bin/$program"
done
image control-plane localhost/etcd:3.5.16 '' /bin/etcd
image all localhost/coredns:1.8.4 '"coredns"' /usr/local/bin/coredns
image all localhost/pause:1 '"sleep", "inf"' /bin/busybox
image all busybox:1.37 '' /bin/busybox # the tutorial's
image all "localhost/kube-proxy:$version" '' /usr/local/bin/kube-proxy /sbin/{nft,ip{,6}tables{,-save,-restore}} \
	/etc/protocols "/usr/lib/$(uname -m)-linux-gnu/xtables" "/lib/$(uname -m)-linux-gnu/libm.so.6"
rm -r root/usr/local/bin/* layer k8s
