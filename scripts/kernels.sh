#!/usr/bin/env bash
# Fetches the Linux kernels that guests boot (package internal/test/guest) from Debian's archive
# into the user's cache. It needs no rights, and the machine's package lists stay as they
# are. A kernel in the cache stays, too, unless it lacks modules: remove its directory to fetch a newer one.
#
#	scripts/kernels.sh LINE...    5.10, 6.1, 6.12, 6.18 or newest; 6.1-arm64 and 6.12-arm64 come with programs
set -euo pipefail
umask 022
cache=${CNIKIT_GUEST_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/cnikit/guest}

die() {
	echo "kernels: $*" >&2
	exit 1
}

suite() { # of Debian, which has the line
	case $1 in
	5.10) echo bullseye ;;
	6.1 | 6.1-arm64) echo bookworm ;;
	6.12 | 6.12-arm64) echo trixie ;;
	6.18 | newest) echo trixie-backports ;;
	*) die "unknown kernel $1: the lines are 5.10, 6.1, 6.12, 6.18, newest, 6.1-arm64 and 6.12-arm64" ;;
	esac
}

archive() { # the address of Debian's archive, from the machine's own sources
	local suites='bookworm|trixie|forky|duke|sid|oldstable|stable|testing|unstable' uri=${CNIKIT_GUEST_ARCHIVE:-}
	[ -n "$uri" ] || uri=$(apt-get --no-release-info indextargets --format '$(RELEASE) $(REPO_URI)' 'Created-By: Packages' |
		sed -nE "s/^($suites) //p" | sed -n 1p)
	[ -n "$uri" ] || die "this machine's apt sources have no suite of Debian: add one, or set CNIKIT_GUEST_ARCHIVE to the address of Debian's archive"
	echo "$uri"
}

source_of() { # URI SUITE [OPTION] prints a line of sources.list(5); an old suite may be signed with a retired key
	local keys=/usr/share/keyrings/debian-archive signed=
	[ ! -e $keys-keyring.gpg ] || signed=" signed-by=$keys-keyring.gpg${3:+,$keys-removed-keys.gpg}"
	echo "deb [arch=$arch target=Packages$signed${3:+ $3}] $1 $2 main"
}

# Some time after a suite's support has ended, Debian moves it off the mirrors.
download() { # the packages of a line's newest kernel, into the current directory
	local line=${1%-arm64} uri retired=http://archive.debian.org/debian
	if [ -n "${CNIKIT_GUEST_SOURCE:-}" ]; then
		download_from "$CNIKIT_GUEST_SOURCE" || die "CNIKIT_GUEST_SOURCE has no kernel $line"
		return
	fi

	uri=$(archive)
	download_from "$(source_of "$uri" "$(suite "$line")")" ||
		download_from "$(source_of $retired "$(suite "$line")" check-valid-until=no)" ||
		die "cannot fetch kernel $line from $uri or $retired"
}

download_from() { # SOURCE
	local apt=$PWD/apt names version release
	rm -rf "$apt" ./*.deb
	mkdir -p "$apt"/{lists,cache/archives}/partial
	echo "$1" >"$apt/sources.list"
	# apt's own user may not enter these directories; signatures and digests are checked.
	options=(-qq -o "Dir::Etc::sourcelist=$apt/sources.list" -o Dir::Etc::sourceparts=-
		-o "Dir::State::lists=$apt/lists" -o "Dir::Cache=$apt/cache" -o Acquire::Languages=none
		-o Acquire::Retries=3 -o APT::Update::Error-Mode=any -o APT::Sandbox::User=root
		-o "APT::Architecture=$arch" -o "APT::Architectures=$arch" -o Dir::State::status=/dev/null)
	apt-get "${options[@]}" update || return
	names=$(apt-cache "${options[@]}" pkgnames linux-)
	[ "$line" = newest ] && version='[0-9]+\.[0-9]+' || version=${line//./\\.}
	for release in $(sed -nE "s/^linux-image-($version\.[0-9]+(-[0-9]+)?(\+[a-z0-9.~]+)?-$arch)$/\1/p" <<<"$names" | sort -rV); do
		# Since 7.1 the image is empty and a kernel has several packages.
		mapfile -t packages < <(grep -xE "linux-(image|binary|modules|base)-${release//[.+]/\\&}" <<<"$names")
		# The list has names of packages, too, that the archive lacks.
		apt-get "${options[@]}" download --print-uris "${packages[@]}" >/dev/null 2>&1 || continue
		apt-get "${options[@]}" download "${packages[@]}"
		return
	done
	return 1
}

# This machine's programs do not run on another architecture, so such a kernel gets a /usr of its own. The packages are
# only unpacked, which needs no emulator, but leaves the links of update-alternatives(1) to us.
unpack_programs() { # DIRECTORY, after download
	local deb name
	apt-get "${options[@]}" -y install --download-only --no-install-recommends bash clang coreutils dash dnsmasq-base \
		findutils grep iproute2 iptables iputils-ping kmod mount nftables procps sed strace util-linux >/dev/null
	mkdir -p programs/usr/{bin,sbin,lib}
	ln -s usr/{bin,sbin,lib} programs/
	for deb in apt/cache/archives/*.deb; do dpkg-deb --fsys-tarfile "$deb" | tar -x --keep-directory-symlink -C programs; done
	for name in {iptables,ip6tables}{,-save,-restore}; do ln -s xtables-nft-multi "programs/usr/sbin/$name"; done
	mv programs/usr "$1"
}

# Unpacking its own image takes an emulated machine longer than the rest of its boot, so the
# kernel is taken out when it is packed with xz. "The Linux/x86 Boot Protocol" has the fields.
unpack_image() {
	[ "$(tail -c +515 image | head -c 4 | tr -d '\0')" = HdrS ] || die "the image has no header of the Linux/x86 boot protocol"
	local setup offset length
	read -r setup < <(od -An -tu1 -j 497 -N 1 image)
	read -r offset length < <(od -An -tu4 -j 584 -N 8 image)
	[ "$setup" != 0 ] || setup=4
	dd if=image of=packed bs=1M iflag=skip_bytes,count_bytes skip=$(((setup + 1) * 512 + offset)) count=$((length - 4)) status=none
	! xz --decompress --stdout --single-stream packed >bare 2>/dev/null || mv bare image
	rm -f bare packed
}

# Networking, virtual links and their foundations need no hardware: a tenth of all modules.
# 9p, overlayfs and virtio give a guest the files of its host. Tests of disk faults mount ext4 on a loop device.
modules='kernel/((arch|crypto|lib|net|fs/(9p|ext4|fscache|jbd2|netfs|overlayfs)|drivers/virtio)/.*|(drivers/block/loop|fs/mbcache)\.ko.*|drivers/net/((bonding|ipvlan|netdevsim|ovpn|team|vxlan|wireguard)/)?[^/]*)'

cached() { [ "$(cat "$cache/$1/selection" 2>/dev/null)" = "$modules" ]; }

fetch() { # one line, whose directory appears when it is complete
	local line=$1 arch=amd64 work deb tree options
	[[ $line != *-arm64 ]] || arch=arm64
	work=$(mktemp -d "$cache/.fetching-XXXXXX")
	cd "$work"
	echo "kernels: fetching Linux $line from Debian" >&2
	download "$line"
	mkdir -p files/lib "done"
	[ $arch = amd64 ] || unpack_programs "$work/done"
	mkdir files/usr && ln -s ../lib files/usr/lib # packages and depmod use either
	for deb in *.deb; do dpkg-deb --fsys-tarfile "$deb" | tar -x --keep-directory-symlink -C files; done
	cd files
	mv -f boot/vmlinuz-* image 2>/dev/null || mv lib/modules/*/vmlinuz image
	[ $arch != amd64 ] || unpack_image
	tree=$(echo lib/modules/*)
	(cd "$tree" && find kernel -regextype posix-extended -type f ! -regex "$modules" -delete &&
		find kernel -name '*.ko.xz' -exec xz --decompress {} +)
	PATH=$PATH:/usr/sbin:/sbin depmod --basedir "$PWD" "${tree##*/}"
	mv image lib "$work/done"
	echo "$modules" >"$work/done/selection"
	chmod 755 "$work/done"
	sync -f "$work/done"
	[ ! -d "$cache/$line" ] || mv -T "$cache/$line" "$work/old"
	mv -T "$work/done" "$cache/$line"
	rm -rf "$work"
	echo "kernels: $line is ${tree##*/}" >&2
}

[ "$(uname -sm)" = "Linux x86_64" ] || die "guests run on Linux on amd64 only"
missing=()
for line; do
	suite "$line" >/dev/null
	cached "$line" || missing+=("$line")
done
[ ${#missing[@]} != 0 ] || exit 0
mkdir -p "$cache"
exec 9>"$cache/lock"
flock 9
rm -rf "$cache"/.fetching-* # of killed processes
for line in "${missing[@]}"; do
	cached "$line" || fetch "$line"
done
