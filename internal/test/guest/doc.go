// Package guest runs a static Linux program, usually a test binary, on another kernel than this
// machine's: in a temporary virtual machine that boots in a few seconds. It is for tests of features
// that this machine's kernel lacks or refuses, and of older and newer kernels.
//
//	func TestInGuests(t *testing.T) {
//		for _, kernel := range guest.Kernels(t) {
//			t.Run(kernel, func(t *testing.T) {
//				guest.Test(t, "^TestKernel", guest.Options{Kernel: kernel, Modules: []string{"veth"}})
//			})
//		}
//	}
//
// Start with [Test], which runs tests of the package under test; tests that only work in a guest
// begin with [github.com/cnikit/cnikit/internal/test/testenv.InGuest]. [Run] runs any program.
//
// # Contents of a guest
//
// One program runs as root, with the usual file systems mounted (proc, sysfs, devtmpfs, bpf, cgroup2,
// tracefs, and tmpfs at /tmp and /run). The loopback interface is up. The guest has neither other
// interfaces nor other programs, such as a shell. CI is true in its environment, so that a test with
// an unmet requirement fails; CNIKIT_GUEST is the kernel's release. The host receives the files that
// the program writes into the directory in CNIKIT_GUEST_OUT. The machine ends together with the
// program, even if other processes still run.
//
// With [Options.Host] the guest has the files and programs of this machine instead. The command
// kerneltier runs the ordinary tests of a package in such a guest.
//
// # Requirements
//
// qemu-system-x86_64, an amd64 machine and the kernels of
// [github.com/cnikit/cnikit/internal/test/guest/kernels]; scripts/setup.sh guest installs all of them.
// Special rights are not needed. Guests are emulated (TCG), so that they are the same on every
// machine: code runs about ten times slower, so do not measure times there.
package guest
