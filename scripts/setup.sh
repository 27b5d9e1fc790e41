#!/usr/bin/env bash
# Installs the packages for the lab and the tests on a bare Debian machine; quick and
# silent when nothing is missing. Go itself must be there.
#
#	scripts/setup.sh [TIER...]     lab: the programs that the lab runs
#	                               test: also the programs that tests run
#	                               e2e: helm, and the programs of the e2e tier's nodes
#	                               rules: promtool, for the tests of alerts and dashboard
#	                               guest: the emulator and the kernel of the guest tier, or those in CNIKIT_KERNELS
#	                               ufw: ufw and fail2ban, which the tests start themselves
#	                               arm64: the emulator for arm64 guests
#	                               image: buildah, for the Dockerfile
#	                               kind: kind, kubectl and helm, beside Docker or podman
#	                               sandbox: instead of those, what scripts/kind/sandbox.sh needs
set -euo pipefail
cd "$(dirname "$0")/.."

die() {
	echo "setup: $*" >&2
	exit 1
}

# The lowest Go that builds this module, from go.mod.
need_go=$(sed -n 's/^go //p' go.mod)
command -v go >/dev/null || die "Go is missing: install Go $need_go or newer from https://go.dev/dl/ and put it on PATH;" \
	'sudo resets that, so use: sudo env "PATH=$PATH" make ...'
have_go=$(go env GOVERSION) || die "this Go cannot build the module: Go $need_go or newer is needed"
have_go=${have_go#go}
have_go=${have_go%% *}
[ "$(printf '%s\n' "$need_go" "$have_go" | sort -V | head -n 1)" = "$need_go" ] ||
	die "Go $have_go is too old: install Go $need_go or newer from https://go.dev/dl/"

[ "$(uname -s)" = Linux ] || exit 0 # elsewhere only the unit tier runs, and it needs nothing

links_c() { # gcc with the C library's headers: the race detector needs cgo
	printf '#include <stdlib.h>\nint main(void) { return EXIT_SUCCESS; }\n' |
		gcc -x c -o /dev/null - 2>/dev/null
}

lab=(ip:iproute2 bridge:iproute2 unshare:util-linux mount:mount)
needed=("${lab[@]}" git:git iptables:iptables)
modules=(go.mod)
guests= rules= helm= cgo=yes
for tier; do
	case $tier in
	lab) ;;
	test) # eBPF programs of tests, the reference plugins' suites, a DHCP server (dnsmasq-base has no service)
		needed+=(strace:strace clang:clang llvm-strip:llvm ping:iputils-ping nft:nftables dnsmasq:dnsmasq-base)
		needed+=(busybox:busybox-static sysctl:procps setpriv:util-linux mkfs.ext4:e2fsprogs ipset:ipset)
		modules+=(internal/test/interop/go.mod)
		;;
	e2e) # the rest is built, see internal/test/e2e/binaries
		needed+=(runc:runc nsenter:util-linux setpriv:util-linux nft:nftables)
		# programs for the pods of Kubernetes' own suite
		needed+=(busybox:busybox-static conntrack:conntrack curl:curl dig:bind9-dnsutils nc.openbsd:netcat-openbsd
			socat:socat wget:wget)
		needed+=(clang:clang llvm-strip:llvm /usr/include/bpf/bpf_helpers.h:libbpf-dev) # to edit a generated extension
		modules+=(internal/test/cilium/go.mod internal/tools/{charts,release}/go.mod internal/test/e2e/go.mod internal/test/e2e/*/go.mod)
		helm=yes
		;;
	kind) needed+=(kind:kind kubectl:kubernetes-client) helm=yes ;;
	sandbox) # nothing can be downloaded in it
		command -v micromamba >/dev/null || die "missing: a running Docker or podman, or micromamba to do without them"
		needed+=(debootstrap:debootstrap nsenter:util-linux pgrep:procps)
		modules+=(internal/test/e2e/go.mod internal/tools/release/{,pins/}go.mod)
		helm=yes
		;;
	rules) rules=yes ;;
	ufw) needed+=(ufw:ufw fail2ban-server:fail2ban) ;;
	arm64) needed+=(qemu-system-aarch64:qemu-system-arm) ;;
	image) needed+=(buildah:buildah busybox:busybox-static) ;;
	guest) # amd64 alone; elsewhere its tests report that
		[ "$(uname -m)" != x86_64 ] || guests=yes needed+=(qemu-system-x86_64:qemu-system-x86 xz:xz-utils depmod:kmod busybox:busybox-static ipvsadm:ipvsadm)
		;;
	*) die "unknown tier $tier: leave it out, or use lab, test, e2e, rules, ufw, guest, arm64, image, kind or sandbox" ;;
	esac
done

# Where this script cannot install packages, it asks for as few as possible. A test that lacks a program is skipped.
can_install() { [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; }
can_install || case $* in
lab) needed=("${lab[@]}") cgo= ;;
test) needed=() cgo= modules=(go.mod) ;;
esac

missing=()
PATH=$PATH:/usr/sbin:/sbin
for pair in "${needed[@]}"; do
	what=${pair%%:*} # a program, or the path of a file
	command -v "$what" >/dev/null || [[ $what = /* && -e $what ]] || missing+=("${pair#*:}")
done
[ -z "$cgo" ] || links_c || missing+=(gcc libc6-dev)
# Modules are fetched over TLS.
[ -n "${SSL_CERT_FILE:-}${SSL_CERT_DIR:-}" ] || [ -e /etc/ssl/certs/ca-certificates.crt ] ||
	[ -e /etc/pki/tls/certs/ca-bundle.crt ] || missing+=(ca-certificates)
install() { # the missing packages
	mapfile -t missing < <(printf '%s\n' "${missing[@]}" | sort -u)
	command -v apt-get >/dev/null || die "missing: ${missing[*]} (Debian's names); apt-get is not available, so install them by hand"
	[ "$(id -u)" = 0 ] || die "missing: ${missing[*]}; install with: sudo apt-get install ${missing[*]}"
	echo "setup: installing ${missing[*]}"
	# With its lists, which a mirror may have changed meanwhile. A machine that was just
	# started may be upgrading itself.
	DEBIAN_FRONTEND=noninteractive scripts/retry.sh sh -c 'apt-get -qq update &&
		apt-get -qq -y -o DPkg::Lock::Timeout=120 install --no-install-recommends "$@" >/dev/null' sh "${missing[@]}"

	# Its package starts a service, which would ban clients of this machine.
	[[ " ${missing[*]} " != *" fail2ban "* || ! -d /run/systemd/system ]] || systemctl disable --now --quiet fail2ban
}
[ ${#missing[@]} = 0 ] || install

# Debian 12 has promtool only in the package prometheus, whose installation would start a server.
[ -z "$rules" ] || command -v promtool >/dev/null || (
	[ "$(id -u)" = 0 ] && command -v apt-get >/dev/null || die "missing: promtool; install it from Prometheus"
	dir=$(mktemp -d)
	trap 'rm -rf "$dir"' EXIT
	scripts/retry.sh sh -c 'cd "$0" && apt-get -qq update && { apt-get -qq download promtool 2>/dev/null || apt-get -qq download prometheus; }' "$dir"
	dpkg-deb --fsys-tarfile "$dir"/*.deb | tar -x -C /usr/local/bin --strip-components=3 ./usr/bin/promtool
)

[ -z "$helm" ] || scripts/helm.sh >/dev/null

# Fetch the required modules, and the Go of the nested modules, so that
# builds and tests do not wait for the network. They report a module that is still missing.
for mod in "${modules[@]}"; do
	GOTOOLCHAIN=$(scripts/toolchain.sh) scripts/retry.sh go -C "${mod%go.mod}." mod download ||
		echo "setup: not all that $mod requires could be fetched" >&2
done

# Quick when they are in the user's cache.
read -ra kernels <<<"${CNIKIT_KERNELS:-6.12}"
[ -z "$guests" ] || scripts/retry.sh scripts/kernels.sh "${kernels[@]}" || {
	[[ ${CI:-} != true && -z ${CNIKIT_KERNELS:-} ]] || die "no kernels for the guest tier"
	echo "setup: no kernels, so the tests of the guest tier will be skipped" >&2
}
